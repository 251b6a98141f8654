//! Keeps members from bootstrapping an empty store while their target has scheduled backups.
//!
//! The target is listed in the background, so that a slow or broken one never delays a join.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_backup::Location;
use raftkv_backup::first_start::has_scheduled_backups;
use raftkv_base::message::quote;
use raftkv_base::typed_path;
use raftkv_log::internal::BootstrapCheck;
use tokio::runtime;
use tokio::time::sleep;

/// The pause between two listings while a member waits.
const LIST_INTERVAL: Duration = Duration::from_secs(3);

/// What the listings have found so far.
struct Finding {
    /// Why the member must not bootstrap.
    obstacle: Option<String>,
    /// Whether a listing, or the pause after it, is in progress.
    is_busy: bool,
}

/// Returns the check for a member with this target. It lists the target only while it is called.
pub fn check(location: Location, data_dir: &Path) -> BootstrapCheck {
    let obstacle = Some(format!("checking {location} for the backups of an earlier cluster"));
    let finding = Arc::new(Mutex::new(Finding { obstacle, is_busy: false }));
    let data_dir = quote(typed_path::shown(data_dir));
    // The caller runs on the raft thread, which must stay free for heartbeats.
    let runtime = runtime::Handle::current();
    BootstrapCheck(Arc::new(move || {
        let mut current = finding.lock();
        if !current.is_busy {
            current.is_busy = true;
            runtime.spawn(refresh(finding.clone(), location.clone(), data_dir.clone()));
        }
        current.obstacle.clone()
    }))
}

async fn refresh(finding: Arc<Mutex<Finding>>, location: Location, data_dir: String) {
    let start_empty = format!(
        "To start with an empty store on purpose, stop one member, and run `raftkv restore --empty --data-dir \
         {data_dir}` on its machine"
    );
    let obstacle = match has_scheduled_backups(&location).await {
        Ok(false) => None,
        Ok(true) => Some(format!(
            "no member has data, but {location} has the backups of an earlier cluster; check that the data volumes \
             are mounted. If the data is lost, stop one member, and run `raftkv restore {} --data-dir {data_dir}` on \
             its machine. {start_empty}",
            quote(location.to_string())
        )),
        Err(error) => Some(format!(
            "cannot check whether --backup-to has the backups of an earlier cluster: {error}. {start_empty}"
        )),
    };
    finding.lock().obstacle = obstacle;
    sleep(LIST_INTERVAL).await;
    finding.lock().is_busy = false;
}
