//! Limits this member's large writes in flight, so that small ones never queue long behind them.
//!
//! The log is one queue: a lease renewal commits only after all writes before it. So a member has
//! at most as many bytes in flight as it has completed in the last second. This *window* drains in
//! about a second, whether a link or a disk is the bottleneck. Further large writes wait here.
//!
//! For example, the cluster commits 6 MB/s, and 64 clients write values of 1 MB. Six writes are in
//! flight, and a renewal takes 1 s instead of 10 s. If commits are fast, the window doubles with
//! each round of them, up to its share of the log's memory. If they are slow at any size,
//! [`LatencyWindow`] lets it grow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftkv_log::internal::{Memory, request_timeout};
use raftkv_log::{COMMAND_BYTES_MAX, Handle, Rejection, Space};
use raftkv_memory_budget::Charge;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::latency_window::{LatencyWindow, Probe, Sent};
use super::results;
use crate::command::Envelope;
use crate::service::error::Error;
use crate::service::retry::ProposalResult;
use crate::state::KEPT_MILLIS;
use crate::state_machine::Store;

/// The window may fill a quarter of the log's limit on bytes in flight, and take a quarter of the
/// request timeout to drain. The rest is for small writes, and for the writes of other members.
const SHARE_DIVISOR: u32 = 4;

/// A longer request timeout does not lengthen the queue, because leases expire regardless of it.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(1);

/// The window of a member without recent large writes.
const WINDOW_BYTES_MIN: usize = 256 << 10;

/// The longest wait for the window. A write that waited until the store has forgotten the result of
/// its retry on another member would be applied twice.
const WAIT_MAX: Duration = Duration::from_millis(KEPT_MILLIS / 4);

/// The way into the log for large writes.
pub struct LargeWrites {
    log: Handle<Store>,
    /// Keeps the writes that free space in arrival order. Other writes wait while it is locked.
    deletion_turn: Mutex<()>,
    /// Keeps the other writes in arrival order. The clients' memory budget bounds both queues.
    put_turn: Mutex<()>,
    /// A finished write or probe wakes the writes whose turn it is.
    window: watch::Sender<WriteWindow>,
}

impl LargeWrites {
    pub fn new(log: Handle<Store>) -> Self {
        let drain_time = DRAIN_TIME_MAX.min(request_timeout(&log) / SHARE_DIVISOR);
        let window = WriteWindow {
            bytes_max: COMMAND_BYTES_MAX.max(Memory(&log).in_flight_bytes_max() as usize / SHARE_DIVISOR as usize),
            drain_time,
            latency_window: LatencyWindow::new(drain_time),
            ..WriteWindow::default()
        };
        LargeWrites {
            log,
            deletion_turn: Mutex::default(),
            put_turn: Mutex::default(),
            window: watch::Sender::new(window),
        }
    }

    /// Writes an envelope to the log once it fits into the window. Rejects it if that takes too
    /// long. `reservation` is the memory for its results.
    pub async fn write(self: Arc<Self>, encoded: Bytes, space: Space, reservation: Option<Charge>) -> ProposalResult {
        let admitted = tokio::select! {
            biased;
            admitted = timeout(WAIT_MAX, self.admit(encoded.len(), space)) => admitted.ok(),
            () = self.overloaded(), if space != Space::Frees => None,
        };
        let Some(sent) = admitted else {
            let has_leader = self.log.leadership().leader.is_some();
            return Err(Error::NotApplied(if has_leader { Rejection::Busy } else { Rejection::NoLeader }));
        };
        // If the client leaves, the write stays in the log, so it must stay in the window, too.
        let task = tokio::spawn(async move {
            let written = self.log.write(encoded).await;
            let mut is_probe_due = false;
            self.window.send_modify(|window| is_probe_due = window.finish(sent, written.is_ok(), Instant::now()));
            if is_probe_due {
                tokio::spawn(self.measure_latency());
            }
            let mut applied = written?;
            if let Some(reservation) = reservation {
                results::attach(reservation, &mut applied.output);
            }
            Ok(applied)
        });
        task.await.unwrap_or(Err(Error::Unknown))
    }

    /// Returns when a put has waited so long that the log must be overloaded. The window needs a
    /// probe and several commits to grow, and their latency is no sign of overload.
    async fn overloaded(&self) {
        let deadline = Instant::now() + request_timeout(&self.log);
        sleep_until(deadline).await;
        let mut window = self.window.subscribe();
        let probed = window.wait_for(|window| window.phase != Phase::Probing);
        let growth_time = probed.await.expect("this value has the sender").latency_window.growth_time;
        sleep_until(deadline + growth_time).await;
    }

    async fn admit(&self, bytes: usize, space: Space) -> Sent {
        let is_deletion = space == Space::Frees;
        let _turn = if is_deletion { self.deletion_turn.lock().await } else { self.put_turn.lock().await };
        let mut finished = self.window.subscribe();
        loop {
            if !is_deletion {
                drop(self.deletion_turn.lock().await);
            }
            let mut sent = None;
            // An admission makes no room, so it wakes no other write.
            self.window.send_if_modified(|window| {
                sent = window.try_admit(bytes, Instant::now());
                false
            });
            if let Some(sent) = sent {
                return sent;
            }
            finished.changed().await.expect("this value has the sender");
        }
    }

    /// Probes the drained log, and opens the window again.
    async fn measure_latency(self: Arc<Self>) {
        let mut probe = self.probe().await;
        if let Some(first) = probe.filter(|probe| self.window.borrow().latency_window.doubts(*probe)) {
            probe = self.probe().await.map(|second| Probe { elapsed: second.elapsed.min(first.elapsed), ..second });
        }
        self.window.send_modify(|window| window.reopen(probe, Instant::now()));
    }

    /// Times the commit of an empty envelope. If that fails, the next writes meet the same error.
    async fn probe(&self) -> Option<Probe> {
        let applied_bytes = || self.log.read_stale(|store| store.applied_bytes);
        let (began, bytes_before) = (Instant::now(), applied_bytes());
        self.log.write(Envelope::default().encode().expect("an empty envelope is valid")).await.ok()?;
        // A snapshot resets the count.
        Some(Probe { elapsed: began.elapsed(), other_bytes: applied_bytes().checked_sub(bytes_before)? })
    }
}

#[derive(Default)]
struct WriteWindow {
    bytes_max: usize,
    drain_time: Duration,
    in_flight_bytes: usize,
    last_sent: Option<Sent>,
    /// The writes that were applied within `drain_time`, oldest first, each with that time.
    applied: VecDeque<(Instant, Sent)>,
    /// The sum of their sizes.
    applied_bytes: usize,
    latency_window: LatencyWindow,
    phase: Phase,
}

#[derive(Default, PartialEq)]
enum Phase {
    /// The last write has fit.
    #[default]
    Open,
    /// A write has not fit, although the window is below `bytes_max`.
    Full,
    /// No write is admitted until those in flight have finished, and then a probe.
    Probing,
}

impl WriteWindow {
    /// Counts a write as in flight if it fits. A single write always fits, except during a probe.
    fn try_admit(&mut self, bytes: usize, now: Instant) -> Option<Sent> {
        if self.phase == Phase::Probing {
            return None;
        }
        while let Some((_, old)) = self.applied.pop_front_if(|(at, _)| now - *at > self.drain_time) {
            self.applied_bytes -= old.bytes;
        }
        if self.in_flight_bytes == 0 && self.applied.is_empty() {
            self.latency_window.on_idle(now);
        }
        let window_bytes = self.applied_bytes.max(self.latency_window.bytes(now)).max(WINDOW_BYTES_MIN);
        let fits = self.in_flight_bytes == 0 || self.in_flight_bytes + bytes <= window_bytes.min(self.bytes_max);
        self.phase = if fits || window_bytes >= self.bytes_max { Phase::Open } else { Phase::Full };
        if !fits {
            return None;
        }
        self.in_flight_bytes += bytes;
        self.last_sent = Some(Sent::after(self.last_sent, bytes, self.in_flight_bytes, now));
        self.last_sent
    }

    /// Removes a write from the window. Returns whether the caller must now measure the latency.
    fn finish(&mut self, sent: Sent, is_applied: bool, now: Instant) -> bool {
        self.in_flight_bytes -= sent.bytes;
        if is_applied {
            self.applied.push_back((now, sent));
            self.applied_bytes += sent.bytes;
            self.latency_window.on_applied(sent, now);
            if self.phase == Phase::Full && self.latency_window.needs_probe(sent, now) {
                self.phase = Phase::Probing;
            }
        } else {
            self.latency_window.on_failed();
        }
        self.phase == Phase::Probing && self.in_flight_bytes == 0
    }

    fn reopen(&mut self, probe: Option<Probe>, now: Instant) {
        self.latency_window.on_probed(probe, &self.applied, now);
        self.phase = Phase::Open;
    }
}
