//! Derives the connection limit from the available file descriptors, and the threads from the CPUs.

use std::thread::available_parallelism;

use rustix::process::{Resource, getrlimit};
use tracing::warn;

/// File descriptors that the server needs in addition to client connections.
const RESERVED_FILES: u64 = 512;

/// Returns the default number of threads for clients and the store. One CPU is left for raft's
/// thread.
pub fn worker_threads() -> usize {
    available_parallelism().map_or(1, |cpus| (cpus.get() - 1).max(1))
}

/// Returns how many clients may connect to each of the ports, so that the WAL can always open its
/// next segment.
pub fn connections_max(ports: usize) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    // Under a low limit, such as 256, the reserve would leave nothing. Clients then get a quarter.
    let clients = files.saturating_sub(RESERVED_FILES).max(files / 4);
    let wanted = raftkv_net::PortLimits::default().connections_max;
    let allowed = wanted.min(usize::try_from(clients).unwrap_or(usize::MAX) / ports);
    if allowed < wanted {
        warn!(
            limit = files,
            "the open file limit is low: accepting at most {allowed} client connections per port; raise it with \
             `ulimit -n` or LimitNOFILE"
        );
    }
    allowed
}
