//! `raftkv demo`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, thread};

use clap::Args;
use raftkv_client::Client;
use tempfile::TempDir;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

use super::{CommandError, Result};
use crate::cli::client::block_on;
use crate::cli::process_group::ProcessGroup;
use crate::server::Signals;

const MEMBERS: usize = 3;

/// The first member gets the default port if that is free, so that commands need no --endpoints.
const FIRST_CLIENT_PORT: u16 = 9121;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

const COMMANDS: &str = "Commands: status, kill N, start N, quit";

/// Start a temporary cluster of three members on this machine
///
/// It prints their URLs, and reads commands from stdin: status, kill N, start N and quit. At the
/// end, it stops the members and deletes their data.
#[derive(Debug, Args)]
pub struct Demo {}

struct Member {
    id: usize,
    url: String,
    flags: Vec<OsString>,
    log: File,
    process: Option<(ProcessGroup, Child)>,
}

impl Demo {
    pub fn run(self) -> Result<()> {
        block_on(run()).map_err(CommandError::failed)
    }
}

async fn run() -> Result<()> {
    let failed = |error: io::Error| CommandError::File(format!("cannot start the demo: {error}"));
    let mut signals = Signals::listen().and_then(|signals| signals.and(SignalKind::hangup())).map_err(failed)?;
    // The members are dropped first, so they stop before their directory is deleted.
    let directory = TempDir::with_prefix("raftkv-demo-").map_err(failed)?;
    let mut members = configure(directory.path()).map_err(failed)?;
    members.iter_mut().try_for_each(Member::start).map_err(failed)?;
    let endpoints = Vec::from_iter(members.iter().map(|member| &*member.url)).join(",");
    Client::new(&endpoints)?.members().await?;
    print_status(&mut members).await?;
    let first = &members[0].url;
    let logs = directory.path().display();
    writeln!(
        io::stdout(),
        "\nOpen {first}/ for the web console, or try this in another terminal:\n\n  \
         export RAFTKV_ENDPOINTS={endpoints}\n  raftkv put greeting hello\n  raftkv get greeting\n\n\
         The data and the logs are in {logs}, until you quit.\n{COMMANDS}"
    )?;

    let (sender, mut lines) = mpsc::channel(1);
    thread::spawn(move || {
        let mut lines = io::stdin().lock().split(b'\n').map_while(Result::ok);
        lines.try_for_each(|line| sender.blocking_send(String::from_utf8_lossy(&line).into_owned()))
    });
    loop {
        // Without stdin, the demo runs until it gets a signal.
        let line = tokio::select! {
            Some(line) = lines.recv() => line,
            _ = signals.next() => return Ok(()),
        };
        match Vec::from_iter(line.split_whitespace())[..] {
            ["quit" | "exit"] => return Ok(()),
            [] | ["status"] => print_status(&mut members).await?,
            [action @ ("kill" | "start"), id] => match find(&mut members, id) {
                Some(member) if action == "kill" => {
                    member.kill();
                    writeln!(io::stdout(), "member {id} killed")?;
                }
                Some(member) => {
                    member.start().map_err(failed)?;
                    writeln!(io::stdout(), "member {id} started")?;
                }
                None => writeln!(io::stdout(), "there is no member {id}; use 1 to {MEMBERS}")?,
            },
            _ => writeln!(io::stdout(), "{COMMANDS}")?,
        }
    }
}

fn find<'a>(members: &'a mut [Member], id: &str) -> Option<&'a mut Member> {
    let id: usize = id.parse().ok()?;
    members.iter_mut().find(|member| member.id == id)
}

fn configure(directory: &Path) -> io::Result<Vec<Member>> {
    // The listeners stay open until all ports are chosen, so that they differ.
    let mut listeners = Vec::new();
    let mut addresses = Vec::new();
    for port in (FIRST_CLIENT_PORT..).take(2 * MEMBERS) {
        let listener = TcpListener::bind(("127.0.0.1", port)).or_else(|_| TcpListener::bind("127.0.0.1:0"))?;
        addresses.push(listener.local_addr()?);
        listeners.push(listener);
    }
    let (clients, peers) = addresses.split_at(MEMBERS);
    let cluster = Vec::from_iter(peers.iter().map(|peer| format!("http://{peer}"))).join(",");
    let mut members = Vec::new();
    for (id, client) in (1_usize..).zip(clients) {
        let flags = vec![
            format!("--id={id}").into(),
            format!("--cluster={cluster}").into(),
            format!("--listen={client}").into(),
            "--wal-segment-bytes=16MiB".into(),
            "--data-dir".into(),
            directory.join(id.to_string()).into(),
        ];
        let log = File::create(directory.join(format!("{id}.log")))?;
        members.push(Member { id, url: format!("http://{client}"), flags, log, process: None });
    }
    Ok(members)
}

async fn print_status(members: &mut [Member]) -> Result<()> {
    for member in members {
        let state = match Client::new(&member.url)?.timeout(STATUS_TIMEOUT).status(0).await {
            Ok(status) => {
                let role = status["role"].as_str().unwrap_or_default();
                format!("{role}, term {}, revision {}", status["term"], status["revision"])
            }
            Err(_) if member.is_running() => "starting".to_owned(),
            Err(_) => "down".to_owned(),
        };
        writeln!(io::stdout(), "member {}  {}  {state}", member.id, member.url)?;
    }
    Ok(())
}

impl Member {
    fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(|(_, process)| matches!(process.try_wait(), Ok(None)))
    }

    fn start(&mut self) -> io::Result<()> {
        if !self.is_running() {
            let mut command = Command::new(env::current_exe()?);
            command.args(&self.flags).stdin(Stdio::null()).stderr(self.log.try_clone()?);
            // The user's variables may name the data, the secret or the backups of a real cluster.
            command.env_clear();
            self.process = Some(ProcessGroup::spawn(command)?);
        }
        Ok(())
    }

    fn kill(&mut self) {
        if let Some((group, mut process)) = self.process.take() {
            drop(group);
            process.wait().ok();
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}
