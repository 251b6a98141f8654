//! Runs a [`Server`] as the only purpose of its process.
//!
//! This module owns what a library must leave to its host: signals, logging, resource limits, the
//! allocator, stdout, and the reports to systemd.

mod signals;
mod systemd;

use std::io::{self, Write};
use std::process::{self, ExitCode};

use raftkv_config::{Notice, Shares};
use raftkv_process::{Signals, raise_open_files_limit};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::server::allocator;
use crate::{Config, Error, Server, logging};

/// Runs a member until it receives SIGTERM or SIGINT, or fails. A second signal exits the process
/// immediately.
pub fn run(config: Config, notices: Vec<Notice>) -> ExitCode {
    match set_up_and_serve(config, notices) {
        Ok(()) => {
            logging::finish("");
            ExitCode::SUCCESS
        }
        Err(error) => {
            logging::finish(&format!("raftkv: {error}\n"));
            ExitCode::from(error.exit_code())
        }
    }
}

/// Sets up the logging, the limits and the allocator of this process, and runs the member.
fn set_up_and_serve(config: Config, notices: Vec<Notice>) -> Result<(), Error> {
    logging::init(config.log_format, config.log_level).map_err(Error::Usage)?;
    if let Some(file) = &config.file {
        info!(file = %file.display(), "read the configuration");
    }
    raise_open_files_limit();
    allocator::tune(Shares::new(&config).memory_bytes);

    // Signals have their own thread, so that they work whatever the member waits for.
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("signals").enable_all().build();
    runtime.map_err(Error::Runtime)?.block_on(serve(config, notices))
}

/// Starts the member, and shuts it down at a signal.
async fn serve(config: Config, notices: Vec<Notice>) -> Result<(), Error> {
    let is_temporary = config.temporary;
    let stop = CancellationToken::new();
    let stop_signals = Signals::listen().map_err(Error::Runtime)?;
    tokio::spawn(signals::stop_then_exit(stop_signals, stop.clone()));
    if is_temporary {
        tokio::spawn(signals::stop_with_parent(stop.clone()));
    }
    let mut hangups = signal(SignalKind::hangup()).map_err(Error::Runtime)?;

    for notice in notices {
        match notice {
            Notice::Info(text) => info!("{text}"),
            Notice::Warning(text) => warn!("{text}"),
        }
    }

    // The settings of the file are already in the other fields.
    let config = Config { owns_process: true, file: None, ..config };
    let server = tokio::select! {
        server = Server::start(config) => server?,
        never = systemd::report_slow_start() => match never {},
        // A member may wait indefinitely for its cluster, or for a hung disk.
        () = stop.cancelled() => {
            info!("stopped during startup");
            return Ok(());
        }
    };

    tokio::spawn(systemd::report_running(server.id(), server.watch_leadership()));
    tokio::select! {
        () = stop.cancelled() => systemd::report_stopping(),
        () = server.stopped() => {}
        never = signals::reload_on_hangup(&mut hangups, &server) => match never {},
        Err(error) = print_addresses(&server), if is_temporary => return Err(error),
    }
    server.shutdown().await
}

/// Prints one line of JSON once the member is ready.
///
/// If the parent was killed before this process could watch it, the write fails with a broken pipe.
async fn print_addresses(server: &Server) -> Result<(), Error> {
    if server.ready().await.is_err() {
        // The member has stopped, and its shutdown returns the reason.
        return Ok(());
    }
    let addresses = server.addresses();
    let line = serde_json::json!({
        "client_url": addresses.client_url,
        "redis_address": addresses.redis_address,
        "peer_url": addresses.peer_url,
        "data_dir": server.data_dir().to_string_lossy(),
        "id": server.id(),
        "pid": process::id(),
    });
    writeln!(io::stdout(), "{line}").map_err(Error::Output)
}
