//! The `raftkv` program: the server, and the commands of [`raftkv_cli`].
//!
//! To see how a member works, follow [`serve`] to [`Server::start`].

use std::env;
use std::process::ExitCode;

use mimalloc::MiMalloc;
use raftkv::config::DeferredLogLine;
use raftkv::daemon::{self, readiness, signals, systemd};
use raftkv::{Config, Error, Server, logging};
use raftkv_base::message::printable;
use raftkv_cli::Next;
use raftkv_process::Signals;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::info;

/// A write's memory is mostly allocated on one thread and freed on another, which mimalloc handles
/// well.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    let outcome = match raftkv_cli::run(env::args_os()) {
        Next::Serve(config, notices) => run(*config, notices),
        Next::Exit(code) => return code,
    };
    match outcome {
        Ok(()) => {
            logging::finish("");
            ExitCode::SUCCESS
        }
        Err(error) => {
            logging::finish(&printable(&format!("raftkv: {error}\n")));
            ExitCode::from(error.exit_code())
        }
    }
}

/// Runs a member until it receives SIGTERM or SIGINT, or fails. A second signal exits the process
/// immediately.
fn run(config: Config, notices: Vec<DeferredLogLine>) -> Result<(), Error> {
    daemon::set_up_process(&config)?;
    // Signals have their own thread, so that they are handled even if the member's threads are
    // blocked.
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("signals").enable_all().build();
    runtime.map_err(Error::Runtime)?.block_on(serve(config, notices))
}

/// Starts the member, and shuts it down at a signal.
async fn serve(config: Config, notices: Vec<DeferredLogLine>) -> Result<(), Error> {
    let stop = CancellationToken::new();
    let stop_signals = Signals::listen().map_err(Error::Runtime)?;
    tokio::spawn(signals::stop_then_exit(stop_signals, stop.clone()));
    if config.temporary {
        tokio::spawn(signals::stop_with_parent(stop.clone()));
    }
    let mut hangups = signal(SignalKind::hangup()).map_err(Error::Runtime)?;
    daemon::log_notices(notices);

    // Clear `file`, because the settings from that file are already in the other fields.
    let config = Config { owns_process: true, file: None, ..config };
    let server = tokio::select! {
        server = Server::start(config.clone()) => server?,
        never = systemd::report_slow_start() => match never {},
        // A member may wait indefinitely for its cluster, or for a hung disk.
        () = stop.cancelled() => {
            info!("stopped during startup");
            return Ok(());
        }
    };

    tokio::spawn(systemd::report_running(&server));
    tokio::select! {
        () = stop.cancelled() => systemd::report_stopping(),
        () = server.stopped() => {}
        never = signals::reload_on_hangup(&mut hangups, &server) => match never {},
        never = readiness::log(&server, &config) => match never {},
        Err(error) = daemon::print_addresses(&server), if config.temporary => return Err(error),
    }
    server.shutdown().await
}
