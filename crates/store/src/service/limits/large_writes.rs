//! Limits this member's large writes in flight, so that small ones never queue long behind them.
//!
//! The log is one queue: a lease renewal commits only after all writes before it. So a member has
//! at most as many bytes in flight as it has completed in the last second. This *window* drains in
//! about a second, whether a link or a disk is the bottleneck. Further large writes wait here.
//!
//! For example, the cluster commits 6 MB/s, and 64 clients write values of 1 MB. Six writes are in
//! flight, and a renewal takes 1 s instead of 10 s. If commits are fast, the window doubles with
//! each round of them, up to its share of the log's memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftkv_log::internal::{Memory, request_timeout};
use raftkv_log::{COMMAND_BYTES_MAX, Handle, Rejection, Space};
use raftkv_memory_budget::Charge;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use super::results;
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
    /// A finished write wakes the one whose turn it is.
    window: watch::Sender<WriteWindow>,
}

impl LargeWrites {
    pub fn new(log: Handle<Store>) -> Self {
        let window = WriteWindow {
            bytes_max: COMMAND_BYTES_MAX.max(Memory(&log).in_flight_bytes_max() as usize / SHARE_DIVISOR as usize),
            drain_time: DRAIN_TIME_MAX.min(request_timeout(&log) / SHARE_DIVISOR),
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
        let bytes = encoded.len();
        let wait_max = if space == Space::Frees { WAIT_MAX } else { WAIT_MAX.min(request_timeout(&self.log)) };
        if timeout(wait_max, self.admit(bytes, space)).await.is_err() {
            let has_leader = self.log.leadership().leader.is_some();
            return Err(Error::NotApplied(if has_leader { Rejection::Busy } else { Rejection::NoLeader }));
        }
        // If the client leaves, the write stays in the log, so it must stay in the window, too.
        let task = tokio::spawn(async move {
            let written = self.log.write(encoded).await;
            self.window.send_modify(|window| window.finish(bytes, written.is_ok(), Instant::now()));
            let mut applied = written?;
            if let Some(reservation) = reservation {
                results::attach(reservation, &mut applied.output);
            }
            Ok(applied)
        });
        task.await.unwrap_or(Err(Error::Unknown))
    }

    async fn admit(&self, bytes: usize, space: Space) {
        let is_deletion = space == Space::Frees;
        let _turn = if is_deletion { self.deletion_turn.lock().await } else { self.put_turn.lock().await };
        let mut finished = self.window.subscribe();
        loop {
            if !is_deletion {
                drop(self.deletion_turn.lock().await);
            }
            if self.window.send_if_modified(|window| window.try_admit(bytes, Instant::now())) {
                return;
            }
            finished.changed().await.expect("this value has the sender");
        }
    }
}

#[derive(Default)]
struct WriteWindow {
    bytes_max: usize,
    drain_time: Duration,
    in_flight_bytes: usize,
    /// The time and the size of each write that was applied within `drain_time`, oldest first.
    applied: VecDeque<(Instant, usize)>,
    /// The sum of those sizes.
    applied_bytes: usize,
}

impl WriteWindow {
    /// Counts a write as in flight if it fits. A single write always fits.
    fn try_admit(&mut self, bytes: usize, now: Instant) -> bool {
        while let Some((_, old_bytes)) = self.applied.pop_front_if(|(at, _)| now - *at > self.drain_time) {
            self.applied_bytes -= old_bytes;
        }
        let window_bytes = self.applied_bytes.max(WINDOW_BYTES_MIN).min(self.bytes_max);
        let fits = self.in_flight_bytes == 0 || self.in_flight_bytes + bytes <= window_bytes;
        if fits {
            self.in_flight_bytes += bytes;
        }
        fits
    }

    fn finish(&mut self, bytes: usize, is_applied: bool, now: Instant) {
        self.in_flight_bytes -= bytes;
        if is_applied {
            self.applied.push_back((now, bytes));
            self.applied_bytes += bytes;
        }
    }
}
