//! Adds a joining member or moves a running one, and writes that to the audit log.
//!
//! The audit lines have the same fields as those for a membership change that a client requests.

use std::net::SocketAddr;
use std::sync::Arc;

use raftkv_channels::{ChangeFailure, ClusterChange, Conflict};
use raftkv_cluster::MemberId;
use raftkv_cluster::discovery::ClusterView;
use tokio::sync::oneshot;
use tracing::info;

use crate::events::PeerEvent;
use crate::state::shared::Shared;

type JoinOutcome = Option<Result<MemberId, ChangeFailure>>;

/// Checks that the process at `address` may make a verified change, and audits a refusal.
/// `has_certificate` says whether the process has presented a member's certificate.
pub async fn check_permission(
    shared: &Shared,
    change: &ClusterChange,
    view: &ClusterView,
    address: SocketAddr,
    has_certificate: bool,
) -> Result<(), ChangeFailure> {
    let (ClusterChange::Join(request), Some(policy)) = (change, &shared.join_policy) else { return Ok(()) };
    if view.expects(&request.urls) || policy(has_certificate).await.map_err(ChangeFailure::Rejected)? {
        return Ok(());
    }
    let failure = ChangeFailure::from(Conflict::NotAdded);
    audit(shared, change, &Some(Err(failure.clone())), address);
    Err(failure)
}

/// Passes a verified change from the process at `address` to the node. Returns the member's ID, or
/// `None` if the node does not respond in time.
pub async fn reconfigure(shared: &Arc<Shared>, change: ClusterChange, address: SocketAddr) -> JoinOutcome {
    let (sender, receiver) = oneshot::channel();
    let task_shared = shared.clone();
    // The change proceeds even if the requester disconnects, so a separate task records the
    // outcome.
    shared.tasks.spawn(async move {
        let outcome = task_shared.events.ask(|reply| PeerEvent::Join { change: change.clone(), reply }).await;
        audit(&task_shared, &change, &outcome, address);
        sender.send(outcome).ok();
    });
    receiver.await.ok()?
}

fn audit(shared: &Shared, change: &ClusterChange, outcome: &JoinOutcome, address: SocketAddr) {
    let (outcome, action, is_logged) = match outcome {
        Some(Ok(_)) => ("ok", change.to_string(), true),
        None | Some(Err(ChangeFailure::Unknown)) => ("unknown", format!("{change}: {}", ChangeFailure::Unknown), true),
        // Throttled, because a member that has to wait retries several times per second.
        Some(Err(failure)) => ("failed", format!("{change}: {failure}"), shared.failed_join_throttle.is_due()),
    };
    *shared.metrics.peer_changes.lock().entry(outcome).or_default() += 1;
    if is_logged {
        info!(target: "audit", event = "member", outcome, %address, protocol = "the peer protocol", "{action}");
    }
}
