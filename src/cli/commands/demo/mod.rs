//! `raftkv demo`.
//!
//! The members are ordinary server processes. The demo injects faults from the outside: with
//! signals, and with a proxy in front of each peer port. `docs/design/demo.md` has the reasons.

mod console;
mod member;
mod network;

use std::io::{self, BufRead, Write};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use clap::Args;
use raftkv_client::Client;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use self::member::Member;
use self::network::{Faults, IDS, Network, listen};
use super::{CommandError, Result};
use crate::cli::client::block_on;
use crate::cli::error::warn;
use crate::daemon::Signals;

const COMMANDS: &str = "Commands, where N is 1, 2, 3 or leader:
  partition N    cut a member off from the others, and send a write to each member
  freeze N       pause its process
  reconnect [N]  end its partition and its pause, or those of all members
  kill N         kill its process
  start N        start it again
  status         show the role and the log of each member
  quit           stop the members, and delete their data";

const START_TIMEOUT: Duration = Duration::from_secs(30);

const SAMPLE_KEYS: [(&str, &str); 4] = [
    ("greeting", "hello"),
    ("config/features", r#"{"dark_mode": true, "new_checkout": false}"#),
    ("services/api/1", "10.0.0.1:8080"),
    ("services/api/2", "10.0.0.2:8080"),
];

/// Start a temporary cluster of three members on this machine, and break it
///
/// It starts with sample keys, Redis ports, and a web console that shows the log of each member.
/// It then reads commands from stdin. It needs no root privileges.
#[derive(Debug, Args)]
#[command(after_help = COMMANDS)]
pub struct Demo {}

impl Demo {
    pub fn run(self) -> Result<()> {
        block_on(run()).map_err(CommandError::failed)
    }
}

async fn run() -> Result<()> {
    let failed = |error: io::Error| CommandError::File(format!("cannot start the demo: {error}"));
    let mut signals = Signals::listen().and_then(|signals| signals.and(SignalKind::hangup())).map_err(failed)?;
    let mut exits = signal(SignalKind::child()).map_err(failed)?;

    // The members are dropped first, so they stop before their directory is deleted.
    let directory = TempDir::with_prefix("raftkv-demo-").map_err(failed)?;
    let network = Arc::new(Network::new().map_err(failed)?);
    let console_network = network.clone();
    let serve_console = move |socket| console::serve(console_network.clone(), socket);
    let _console = listen(network.console, serve_console).await.map_err(failed)?;
    let mut members = IDS.map(|id| Member::new(id, directory.path().join(id.to_string()), network.clone()));
    for member in &mut members {
        member.start().await.map_err(failed)?;
    }

    let endpoints = IDS.map(|id| network.url(id)).join(",");
    let client = Client::new(&endpoints)?.timeout(START_TIMEOUT);
    for (key, value) in SAMPLE_KEYS {
        client.put(key, value).await?;
    }
    print_status(&network).await?;
    print_welcome(&network, &endpoints, directory.path())?;

    let mut lines = read_stdin();
    loop {
        // Without stdin, the demo runs until it gets a signal.
        let line = tokio::select! {
            Some(line) = lines.recv() => line,
            _ = signals.next() => return Ok(()),
            _ = exits.recv() => {
                members.iter_mut().for_each(Member::notice_exit);
                continue;
            }
        };
        match Vec::from_iter(line.split_whitespace())[..] {
            ["quit" | "exit"] => return Ok(()),
            [] | ["status"] => print_status(&network).await?,
            ["reconnect"] => {
                members.iter().for_each(Member::reconnect);
                writeln!(io::stdout(), "all members reconnected")?;
            }
            [action, name] => writeln!(io::stdout(), "{}", act(action, name, &mut members, &network).await?)?,
            _ => writeln!(io::stdout(), "{COMMANDS}")?,
        }
    }
}

fn print_welcome(network: &Network, endpoints: &str, directory: &Path) -> io::Result<()> {
    let console = network.console;
    let redis_port = network.addresses(1).redis.port();
    let logs = directory.display();
    writeln!(
        io::stdout(),
        "\nOpen http://{console}/ for the web console. In another terminal, try:\n\n  \
         export RAFTKV_ENDPOINTS={endpoints}\n  raftkv get greeting\n  redis-cli -p {redis_port} GET greeting\n\n\
         The data and the logs are in {logs}, until you quit.\n\n{COMMANDS}"
    )
}

/// Returns the lines of stdin, which a separate thread reads.
fn read_stdin() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || {
        for line in io::stdin().lock().split(b'\n').map_while(Result::ok) {
            let sent = sender.blocking_send(String::from_utf8_lossy(&line).into_owned());
            if sent.is_err() {
                break;
            }
        }
    });
    lines
}

/// Runs a command on one member, and returns the text to print.
async fn act(action: &str, name: &str, members: &mut [Member], network: &Network) -> Result<String> {
    let id = if name == "leader" { leader(network).await } else { name.parse().ok() };
    let Some(member) = members.iter_mut().find(|member| Some(member.id) == id) else {
        let missing = if name == "leader" { "leader at the moment" } else { "such member" };
        return Ok(format!("there is no {missing}; use 1, 2 or 3"));
    };
    match action {
        "partition" => {
            network.change(member.id, |faults| faults.is_cut_off = true);
            // The demo sends the writes itself, because a leader without a quorum steps down before
            // a person can type one.
            for id in network.running() {
                tokio::spawn(write(id, Client::new(&network.url(id))?));
            }
        }
        "freeze" => member.set_frozen(true),
        "reconnect" => member.reconnect(),
        "kill" => member.kill(),
        "start" => member.start().await.unwrap_or_else(|error| warn(format_args!("cannot start it: {error}"))),
        _ => return Ok(COMMANDS.to_owned()),
    }
    Ok(format!("member {} is {}", member.id, describe(network.faults(member.id))))
}

/// Returns the leader with the highest term. Another one may not know yet that it was deposed.
async fn leader(network: &Network) -> Option<usize> {
    let leaders = network.positions().await.into_iter().filter(|(_, position)| position["role"] == "leader");
    leaders.max_by_key(|(_, position)| position["term"].as_u64()).map(|(id, _)| id)
}

/// Increments a counter through one member, and prints the outcome.
async fn write(id: usize, client: Client) -> io::Result<()> {
    match client.add(format!("writes/{id}"), 1).await {
        Ok(_) => writeln!(io::stdout(), "write to member {id}: committed"),
        Err(error) => writeln!(io::stdout(), "write to member {id}: {error}"),
    }
}

async fn print_status(network: &Network) -> Result<()> {
    let positions = network.positions().await;
    for id in IDS {
        let mut state = describe(network.faults(id)).to_owned();
        if let Some(position) = positions.get(&id) {
            let [role, term, stored, committed] = ["role", "term", "stored", "committed"].map(|name| &position[name]);
            let role = role.as_str().unwrap_or_default();
            state += &format!(", {role} in term {term}, {stored} entries stored, {committed} committed");
        }
        writeln!(io::stdout(), "member {id}  {}  {state}", network.url(id))?;
    }
    Ok(())
}

fn describe(faults: Faults) -> &'static str {
    match faults {
        Faults { is_down: true, .. } => "down",
        Faults { is_frozen: true, .. } => "frozen",
        Faults { is_cut_off: true, .. } => "cut off",
        _ => "up",
    }
}
