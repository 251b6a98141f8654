//! The progress of snapshot transfers, for timeouts, the log, the metrics and the status.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::SnapshotProgress;
use raftkv_cluster::{MemberId, metrics};
use raftkv_net::TimeoutScale;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

use super::{RESPONSE_TIMEOUT, STALL_TIMEOUT};

const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The snapshots that this member and one peer exchange.
pub struct Transfers {
    peer: MemberId,
    /// Has a single permit, so that this member sends the peer one snapshot at a time.
    pub send_slot: Arc<Semaphore>,
    sent_bytes: Counter,
    received_bytes: Counter,
    sending: Mutex<Weak<TransferMeter>>,
    receiving: Mutex<Weak<TransferMeter>>,
}

impl Transfers {
    pub fn new(peer: MemberId, metrics: &Metrics) -> Self {
        let label = metrics::PeerLabel { peer: peer.0 };
        Transfers {
            peer,
            send_slot: Arc::new(Semaphore::new(1)),
            sent_bytes: metrics.peer_snapshot_sent_bytes.get_or_create(&label).clone(),
            received_bytes: metrics.peer_snapshot_received_bytes.get_or_create(&label).clone(),
            sending: Mutex::default(),
            receiving: Mutex::default(),
        }
    }

    /// Starts to measure a snapshot that is sent to the peer.
    pub fn start_sending(&self, estimated_bytes: u64) -> Arc<TransferMeter> {
        let meter = TransferMeter::start(self.peer, "sending a snapshot", estimated_bytes, self.sent_bytes.clone());
        *self.sending.lock() = Arc::downgrade(&meter);
        meter
    }

    /// Starts to measure a snapshot that the peer sends.
    pub fn start_receiving(&self, estimated_bytes: u64) -> Arc<TransferMeter> {
        let meter =
            TransferMeter::start(self.peer, "receiving a snapshot", estimated_bytes, self.received_bytes.clone());
        *self.receiving.lock() = Arc::downgrade(&meter);
        meter
    }

    /// Returns the progress of the outgoing snapshot, or of the incoming one if none is being sent.
    pub fn progress(&self) -> Option<SnapshotProgress> {
        if let Some(meter) = self.sending.lock().upgrade() {
            let sent_bytes = meter.done_bytes();
            return Some(SnapshotProgress::Sending { sent_bytes, total_bytes: meter.total_bytes() });
        }
        let meter = self.receiving.lock().upgrade()?;
        Some(SnapshotProgress::Receiving { received_bytes: meter.done_bytes(), total_bytes: meter.total_bytes() })
    }
}

/// Counts the bytes of one transfer. The transfer owns its meter, and [`Transfers`] has only a weak
/// reference, so a finished transfer disappears from the status.
pub struct TransferMeter {
    peer: MemberId,
    action: &'static str,
    /// The estimated size of the snapshot.
    estimated_bytes: u64,
    counter: Counter,
    state: Mutex<MeterState>,
}

struct MeterState {
    done_bytes: u64,
    is_complete: bool,
    last_progress: Instant,
    last_logged: Instant,
}

impl TransferMeter {
    fn start(peer: MemberId, action: &'static str, estimated_bytes: u64, counter: Counter) -> Arc<TransferMeter> {
        tracing::info!(peer = peer.0, estimated_bytes, "{action}");
        let now = Instant::now();
        let state = Mutex::new(MeterState { done_bytes: 0, is_complete: false, last_progress: now, last_logged: now });
        Arc::new(TransferMeter { peer, action, estimated_bytes, counter, state })
    }

    /// Records more transferred bytes.
    pub fn add(&self, bytes: u64) {
        self.counter.inc_by(bytes);
        let mut state = self.state.lock();
        let now = Instant::now();
        state.done_bytes += bytes;
        state.last_progress = now;
        if now - state.last_logged >= LOG_INTERVAL {
            state.last_logged = now;
            let TransferMeter { peer, action, estimated_bytes, .. } = self;
            tracing::info!(peer = peer.0, done_bytes = state.done_bytes, estimated_bytes, "still {action}");
        }
    }

    /// Records that the last byte was transferred.
    pub fn complete(&self) {
        self.state.lock().is_complete = true;
    }

    pub fn done_bytes(&self) -> u64 {
        self.state.lock().done_bytes
    }

    fn total_bytes(&self) -> u64 {
        self.estimated_bytes.max(self.done_bytes())
    }

    /// Waits until the transfer has made no progress for [`STALL_TIMEOUT`].
    ///
    /// After the last byte, the timeout is [`RESPONSE_TIMEOUT`].
    pub async fn stalled(&self, scale: TimeoutScale) {
        loop {
            let MeterState { last_progress, is_complete, .. } = *self.state.lock();
            let timeout = scale.apply(if is_complete { RESPONSE_TIMEOUT } else { STALL_TIMEOUT });
            if last_progress.elapsed() >= timeout {
                return;
            }
            sleep_until(last_progress + timeout).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_is_longer_after_the_last_byte() {
        let meter = TransferMeter::start(MemberId(2), "sending a snapshot", 100, Counter::default());
        let start = Instant::now();
        meter.stalled(TimeoutScale::default()).await;
        assert_eq!(start.elapsed().as_secs(), STALL_TIMEOUT.as_secs());
        meter.add(50);
        meter.stalled(TimeoutScale::default()).await;
        assert_eq!(start.elapsed().as_secs(), 2 * STALL_TIMEOUT.as_secs());
        meter.add(50);
        meter.complete();
        meter.stalled(TimeoutScale::default()).await;
        assert_eq!(start.elapsed().as_secs(), 2 * STALL_TIMEOUT.as_secs() + RESPONSE_TIMEOUT.as_secs());
        assert_eq!(meter.counter.get(), 100);
    }

    #[test]
    fn progress_as_json_names_the_direction() {
        let sending = SnapshotProgress::Sending { sent_bytes: 1, total_bytes: 2 };
        assert_eq!(serde_json::to_string(&sending).unwrap(), r#"{"sent_bytes":1,"total_bytes":2}"#);
        let receiving = SnapshotProgress::Receiving { received_bytes: 1, total_bytes: 2 };
        assert_eq!(serde_json::to_string(&receiving).unwrap(), r#"{"received_bytes":1,"total_bytes":2}"#);
    }
}
