//! Pings each peer periodically, to measure the round-trip time and the drift of its system clock.
//!
//! The status and the metrics show the results to operators. The leader also derives the cluster's
//! Unix time from the members' clocks.
//!
//! A response also has the fingerprints of the peer's TLS secrets, so that an operator can follow a
//! rotation of the secret.
//!
//! The streams also measure the round-trip time, and they carry a [`digest`] of the other values
//! that a ping reports. Most pings are therefore skipped, as long as the streams work and neither
//! member's digest changes.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use hyper::{Method, StatusCode};
use raftkv_cluster::status::CLOCK_DRIFT_SECONDS_MAX;
use raftkv_cluster::{ClusterId, MemberId, metrics};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::exchange::{PeerResponse, describe_failure, exchange};
use crate::protocol::handshake::PING;
use crate::state::peer::Peer;
use crate::state::shared::Shared;

const PING_INTERVAL: Duration = Duration::from_secs(4);
/// The maximum number of consecutive pings that are skipped. An occasional ping is still needed,
/// because two clocks also drift apart slowly.
const SKIPPED_MAX: u32 = 7;
/// A step of the system clock by this much changes the [`digest`].
const CLOCK_STEP_MILLIS: u128 = 100;
/// The longest round trip after which the peer's clock reading is still used for the cluster's
/// time. A slower ping gives too imprecise a reading.
const CLOCK_ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// How long a peer's first messages wait for a reading of its clock.
const FIRST_READING_WAIT: Duration = Duration::from_secs(1);

/// The response to `GET /raft/probing`.
#[derive(Debug, Serialize, Deserialize)]
pub struct PingResponse {
    pub id: MemberId,
    /// 16 hex digits, as in the headers.
    pub bootstrap_hash: String,
    pub unix_micros: u64,
    /// The fingerprints of the secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

impl PingResponse {
    /// Returns this member's response.
    pub fn new(Shared { identity, tls, .. }: &Shared) -> Self {
        let bootstrap_hash = format!("{:016x}", identity.bootstrap_hash);
        PingResponse { id: identity.id, bootstrap_hash, unix_micros: unix_micros(), secrets: tls.fingerprints() }
    }
}

/// Returns a digest of what a ping to this member would report.
///
/// The digest changes when this member's secrets or cluster ID change, and when its system clock is
/// stepped.
pub fn digest(shared: &Shared) -> u64 {
    let started_at = system_clock().saturating_sub(shared.uptime()).as_millis() / CLOCK_STEP_MILLIS;
    let reported = (started_at, shared.identity.cluster_id().map(ClusterId::get), shared.tls.fingerprints());
    crc32c::crc32c(&bincode::serialize(&reported).expect("the values are plain data")).into()
}

/// Decides which periodic pings can be skipped, because they would report nothing new.
#[derive(Default)]
struct PingSchedule {
    /// The digests of this member and of the peer just before the last ping. `None` if that ping
    /// failed, or was too slow for a precise clock reading.
    pinged: Option<(u64, u64)>,
    skipped: u32,
}

impl PingSchedule {
    /// Returns whether to skip a ping. `digests` is `None` if the streams have not measured a round
    /// trip since the previous ping was due.
    fn skips(&mut self, digests: Option<(u64, u64)>) -> bool {
        let is_redundant = digests.is_some() && digests == self.pinged && self.skipped < SKIPPED_MAX;
        self.skipped += 1;
        is_redundant
    }
}

/// Waits until a ping has read the peer's system clock, but at most [`FIRST_READING_WAIT`].
///
/// A member calls this before it accepts the peer's messages. Otherwise it could win an election
/// while it knows only its own clock. If that clock were ahead, keys with an absolute deadline would
/// expire early.
pub async fn wait_for_clock(peer: &Peer) {
    if timeout(FIRST_READING_WAIT, peer.first_clock_reading.cancelled()).await.is_err() {
        tracing::debug!(peer = peer.id.0, "accepting the peer's messages without a reading of its clock");
    }
}

/// Pings a peer every [`PING_INTERVAL`] and when it connects, until the task is cancelled.
pub async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    let label = metrics::PeerLabel { peer: peer.id.0 };
    let mut was_drifting = false;
    let mut schedule = PingSchedule::default();
    let mut ticks = interval(PING_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            () = peer.ping_now.notified() => schedule = PingSchedule::default(),
        }
        let peer_digest = peer.timings.lock().take_ping_digest();
        let digests = peer_digest.map(|peer_digest| (digest(&shared), peer_digest));
        if schedule.skips(digests) {
            continue;
        }
        schedule = PingSchedule::default();

        let request = shared.identity.request(Method::GET, PING, peer.id, Bytes::new());
        let Ok(PeerResponse { response, round_trip, local_micros }) = exchange(&shared, &peer, request).await else {
            continue;
        };
        let ping = match serde_json::from_slice::<PingResponse>(response.body()) {
            Ok(ping) if response.status() == StatusCode::OK => ping,
            _ => {
                peer.record_error(format!("probe: {}", describe_failure(&response)));
                continue;
            }
        };

        let drift = drift_seconds(local_micros, ping.unix_micros, round_trip);
        peer.record_round_trip(round_trip, &shared.metrics);
        peer.record_secrets(ping.secrets);
        let unix_time = Duration::from_micros(ping.unix_micros);
        if round_trip <= CLOCK_ROUND_TRIP_MAX {
            peer.record_system_clock(unix_time + round_trip / 2);
            schedule.pinged = digests;
        } else if peer.system_clock().is_none() {
            // An imprecise reading still outvotes a wrong clock. This one can only be behind.
            peer.record_system_clock(unix_time);
        }

        let Some(is_drifting) = exceeds_limit(drift, round_trip) else { continue };
        peer.record_clock_drift(drift);
        // The supervisor deletes the metrics of a removed peer. Do not create them again.
        if !peer.stop.is_cancelled() {
            shared.metrics.peer_clock_drift_seconds.get_or_create(&label).set(drift);
        }
        if is_drifting && !was_drifting {
            tracing::warn!(
                peer = peer.id.0,
                drift_seconds = drift,
                "the peer's clock differs from this member's; synchronize the clocks with NTP"
            );
        } else if was_drifting && !is_drifting {
            tracing::info!(peer = peer.id.0, drift_seconds = drift, "the peer's clock agrees with this member's again");
        }
        was_drifting = is_drifting;
    }
}

/// Returns the peer's clock minus this member's.
///
/// Assumes that the peer read its clock half a round trip ago.
fn drift_seconds(local_micros: u64, remote_micros: u64, round_trip: Duration) -> f64 {
    (remote_micros as f64 - local_micros as f64) / 1e6 + round_trip.as_secs_f64() / 2.0
}

/// Returns whether a clock's drift exceeds the limit, or `None` if this ping cannot tell.
///
/// The peer may have read its clock at any time during the round trip. For example, a peer that is
/// paused for 4 s before it responds seems to be 2 s ahead.
fn exceeds_limit(drift_seconds: f64, round_trip: Duration) -> Option<bool> {
    let excess_seconds = drift_seconds.abs() - CLOCK_DRIFT_SECONDS_MAX;
    (excess_seconds.abs() > round_trip.as_secs_f64() / 2.0).then_some(excess_seconds > 0.0)
}

/// Returns the Unix time of this member. A clock before 1970 counts as 1970.
pub fn system_clock() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

pub fn unix_micros() -> u64 {
    system_clock().as_micros() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_excludes_half_the_round_trip() {
        let drift = drift_seconds(10_000_000, 9_900_000, Duration::from_millis(200));
        assert!(drift.abs() < 1e-9, "{drift}");
        assert!((drift_seconds(10_000_000, 12_000_000, Duration::ZERO) - 2.0).abs() < 1e-9);
    }

    #[test]
    fn ping_is_skipped_only_while_nothing_changes() {
        let after_ping = || PingSchedule { pinged: Some((1, 2)), skipped: 0 };
        let mut schedule = after_ping();
        assert_eq!((0..20).take_while(|_| schedule.skips(Some((1, 2)))).count(), 7);
        for digests in [None, Some((3, 2)), Some((1, 3))] {
            assert!(!after_ping().skips(digests), "{digests:?}");
        }
        assert!(!PingSchedule::default().skips(None), "the streams have measured nothing");
    }

    #[test]
    fn pause_is_no_clock_drift() {
        let pause = Duration::from_secs(4);
        for remote_micros in [6_000_000, 10_000_000] {
            assert_eq!(exceeds_limit(drift_seconds(10_000_000, remote_micros, pause), pause), None);
        }
        assert_eq!(exceeds_limit(-60.0, pause), Some(true));
        assert_eq!([0.0, 2.0].map(|drift| exceeds_limit(drift, Duration::from_millis(1))), [Some(false), Some(true)]);
    }
}
