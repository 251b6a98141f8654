//! Adjusts the limit on open files, which affects the whole process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

/// macOS reports no hard limit on open files, but may reject a soft limit above this.
const MACOS_OPEN_MAX: u64 = 10_240;

/// Raises the soft limit on open files to the hard limit.
pub fn raise_open_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = match (limit.current, limit.maximum) {
        (_, Some(hard)) => Some(hard),
        (Some(soft), None) => Some(soft.max(MACOS_OPEN_MAX)),
        // The soft limit is already unlimited.
        (None, None) => None,
    };
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: raised, ..limit }) {
        warn!(%error, "cannot raise the open file limit; set it with `ulimit -n` or LimitNOFILE");
    }
}
