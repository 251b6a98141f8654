//! Process-wide setup that does not belong in a library: signals, logging, resource limits, the
//! allocator, stdout, and the reports to systemd. The `raftkv` program adds these to a [`Server`].

pub mod readiness;
pub mod signals;
pub mod systemd;

use std::io::{self, Write};
use std::process;

use raftkv_config::{DeferredLogLine, Shares};
use raftkv_process::raise_open_files_limit;
use tracing::{info, warn};

use crate::server::allocator;
use crate::{Config, Error, Server, logging};

/// Sets up the logging, the limits and the allocator of this process.
pub fn set_up_process(config: &Config) -> Result<(), Error> {
    logging::init(config.log_format, config.log_level).map_err(Error::Usage)?;
    info!("raftkv {} is starting", env!("CARGO_PKG_VERSION"));
    if let Some(file) = &config.file {
        info!(file = %file.display(), "read the configuration");
    }
    raise_open_files_limit();
    allocator::tune(Shares::new(config).memory_bytes);
    Ok(())
}

/// Logs the notices that were collected while the settings were parsed.
pub fn log_notices(notices: Vec<DeferredLogLine>) {
    for notice in notices {
        match notice {
            DeferredLogLine::Info(text) => info!("{text}"),
            DeferredLogLine::Warning(text) => warn!("{text}"),
        }
    }
}

/// Prints one line of JSON once the member is ready.
///
/// If the parent was killed before this process could watch it, the write fails with a broken pipe.
pub async fn print_addresses(server: &Server) -> Result<(), Error> {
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
