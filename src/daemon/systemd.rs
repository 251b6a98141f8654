//! Reports the server's state to systemd, for `Type=notify` units. See sd_notify(3).
//!
//! `READY=1` means that the process has started, not that its cluster has a quorum. Otherwise
//! `systemctl start` would hang on the first of three machines. `/readyz` reports the quorum.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use raftkv_log::{Leadership, MemberId};
use sd_notify::NotifyState;
use tokio::sync::watch;
use tracing::warn;

use crate::Server;

/// The longest wait before `READY=1`. Invalid settings and port conflicts stop the process within
/// this time, so they still make `systemctl start` fail.
const READY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Reports readiness if the start takes long. Drop the future once the member has started.
pub async fn report_slow_start() -> Infallible {
    tokio::time::sleep(READY_DELAY_MAX).await;
    notify(&[NotifyState::Ready, NotifyState::Status("starting or waiting for other members; see the log")]);
    pending().await
}

/// Reports readiness, and then each change of the leader, for `systemctl status`.
pub fn report_running(server: &Server) -> impl Future<Output = ()> + use<> {
    notify(&[NotifyState::Ready]);
    report_leadership(server.id(), server.watch_leadership())
}

async fn report_leadership(id: MemberId, mut leadership: watch::Receiver<Leadership>) {
    loop {
        let Leadership { leader, term, .. } = *leadership.borrow_and_update();
        let status = match leader {
            None => format!("member {id} has no leader"),
            Some(leader) if leader == id => format!("member {id} leads in term {term}"),
            Some(leader) => format!("member {id} follows member {leader} in term {term}"),
        };
        // The leader also changes during shutdown, and `READY=1` must not follow `STOPPING=1`.
        notify(&[NotifyState::Status(&status)]);
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

pub fn report_stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

/// Does nothing unless `NOTIFY_SOCKET` is set.
fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot notify the service manager; check NOTIFY_SOCKET");
    }
}
