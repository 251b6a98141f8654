//! `raftkv demo`: a temporary cluster that the user breaks with the commands of [`language`].
//!
//! The members are ordinary server processes. The demo injects faults from the outside: with
//! signals, and with a proxy in front of each peer port. `docs/lab/README.md` has the
//! reasons.

mod console;
mod entries;
mod faults;
pub mod language;
mod logs;
mod member;
mod network;
mod session;
mod terminal;

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftkv_client::Client;
use raftkv_process::Signals;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

use self::language::COMMANDS;
use self::logs::Logs;
use self::member::DemoMember;
use self::network::{Network, listen};
use self::session::DemoSession;

const IDS: [u64; 3] = [1, 2, 3];

const START_TIMEOUT: Duration = Duration::from_secs(30);

const SAMPLE_KEYS: [(&str, &str); 4] = [
    ("greeting", "hello"),
    ("config/features", r#"{"dark_mode": true, "new_checkout": false}"#),
    ("services/api/1", "10.0.0.1:8080"),
    ("services/api/2", "10.0.0.2:8080"),
];

/// Why the demo has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot start the demo: {0}")]
    Start(io::Error),
    #[error(transparent)]
    Client(#[from] raftkv_client::Error),
    #[error("cannot write to stdout: {0}")]
    Output(#[from] io::Error),
}

/// Runs the demo on stdin and stdout, until the user quits or a signal arrives. The members are
/// processes of the current program, which must be `raftkv`.
pub async fn run() -> Result<(), Error> {
    let mut signals = Signals::listen().and_then(|signals| signals.and(SignalKind::hangup())).map_err(Error::Start)?;
    let exits = signal(SignalKind::child()).map_err(Error::Start)?;

    // The members are dropped first, so they stop before their directory is deleted.
    let directory = TempDir::with_prefix("raftkv-demo-").map_err(Error::Start)?;
    let network = Arc::new(Network::new().map_err(Error::Start)?);
    let console_network = network.clone();
    let logs = Arc::new(Logs::new(directory.path().to_owned()));
    let serve_console = move |socket| console::serve(console_network.clone(), logs.clone(), socket);
    let _console = listen(network.console, serve_console).await.map_err(Error::Start)?;
    let mut members = IDS.map(|id| DemoMember::new(id, directory.path().join(id.to_string()), network.clone()));
    for member in &mut members {
        member.start().await.map_err(Error::Start)?;
    }

    let endpoints = IDS.map(|id| network.url(id)).join(",");
    let client = Client::new(&endpoints)?.timeout(START_TIMEOUT);
    for (key, value) in SAMPLE_KEYS {
        client.put(key, value).await?;
    }
    writeln!(io::stdout(), "{}", session::status(&network).await)?;
    print_welcome(&network, &endpoints, directory.path())?;

    tokio::select! {
        ended = DemoSession::new(members, network).run(exits) => Ok(ended?),
        _ = signals.next() => Ok(()),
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
         The data and the logs are in {logs}, until you quit.\n\n{COMMANDS}\n\n\
         Try: partition leader; put x old"
    )
}
