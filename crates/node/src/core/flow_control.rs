//! Flow control: limits the bytes in flight to each follower.
//!
//! Raft limits the number of in-flight appends, but not their size. On a slow link they would
//! overflow the transport's queue, and raft would keep retransmitting what was dropped.
//!
//! So the leader gives each follower a *window*: a limit on the bytes that are sent but not yet
//! acknowledged. It *pauses* a follower whose window is full, by setting raft's limit to 0 appends.
//!
//! [`Core::send_entries`] sends a follower's backlog as far as the window allows. Afterwards, each
//! follower either has been sent all entries or is paused. So raft never sends a backlog on its
//! own.
//!
//! A *probe* is an append with which the leader finds out where a follower's log ends.

use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState};
use raftkv_cluster::MemberId;

use super::{Core, raft_rs};

/// Window size per follower, in full-size messages. The last message may exceed it. The transport's
/// queue holds twice as much.
const WINDOW_MESSAGES: u64 = 16;

/// Maximum number of in-flight appends per follower, regardless of their size.
pub const APPENDS_MAX: usize = 256;

/// The number of ticks between two checks for lost entries, which is one second by default.
const EMPTY_APPEND_TICKS: u32 = 10;

impl Core {
    /// Sends entries to lagging followers, as far as the window allows.
    pub(super) fn send_entries(&mut self) {
        if !self.is_leader() {
            return;
        }
        // This list is usually empty, because each follower has been sent all entries.
        let mut followers = Vec::new();
        for (id, progress) in self.raft.peers() {
            if self.needs_flow_control(progress) {
                followers.push(id);
            }
        }
        for id in followers {
            self.fill_window(id);
        }
    }

    /// Whether a follower must be paused, resumed, or sent more entries.
    fn needs_flow_control(&self, progress: &Progress) -> bool {
        if self.may_send_more(progress) {
            is_paused(progress) || self.lacks_entries(progress)
        } else {
            !is_paused(progress)
        }
    }

    /// Sends appends to a follower until it has been sent all entries, or must be paused.
    fn fill_window(&mut self, id: MemberId) {
        loop {
            let progress = self.raft.progress(id).expect("the follower is a member");
            if !self.may_send_more(progress) {
                self.raft.limit_appends(id, 0);
                return;
            }
            let next_before = progress.next_idx;
            let lacks_entries = self.lacks_entries(progress);
            let was_paused = is_paused(progress);

            self.raft.limit_appends(id, APPENDS_MAX);
            // A paused follower has missed the commit notifications, even if it lacks no entries.
            if lacks_entries || was_paused {
                self.raft.send_append(id);
            }
            if !lacks_entries {
                return;
            }

            let progress = self.raft.progress(id).expect("the follower is a member");
            if progress.next_idx == next_before {
                // Too many appends are in flight, or the follower needs a fetch or a snapshot.
                self.raft.limit_appends(id, 0);
                return;
            }
        }
    }

    /// Whether a follower may be sent more entries before it responds.
    ///
    /// This is false while raft probes the follower or sends it a snapshot. The resulting pause
    /// does not stop the probes, which raft sends one at a time.
    fn may_send_more(&self, progress: &Progress) -> bool {
        if progress.state != ProgressState::Replicate {
            return false;
        }
        let unstable = self.raft.unstable();
        let next = progress.next_idx;
        let window_bytes = WINDOW_MESSAGES * self.message_bytes_max;
        let log = self.raft.store();
        // Fast path: the follower only lacks entries in memory, and all of them fit in the window.
        if progress.matched >= log.start().index && log.memory_bytes() + (unstable.entries_size as u64) < window_bytes {
            return true;
        }
        // This iteration's entries are not in the in-memory log yet.
        let new_bytes = if next > unstable.offset { unstable.entries_size as u64 } else { 0 };
        let in_flight_bytes = log.bytes_between(progress.matched, next - 1) + new_bytes;
        in_flight_bytes < window_bytes
    }

    fn lacks_entries(&self, progress: &Progress) -> bool {
        progress.next_idx <= self.last_index()
    }

    /// Checks at most once a second whether a follower's unacknowledged entries were lost.
    ///
    /// The check is an empty append, which arrives after all appends in flight. If one of those was
    /// lost, the follower rejects the empty append, and raft retransmits the entries.
    ///
    /// The check replaces raft's own empty append, which is at `position` in the outbox. Raft sends
    /// its own after each heartbeat response, which adds load to a congested link, and never sends
    /// it to a paused follower.
    pub(super) fn on_heartbeat_response(&mut self, id: MemberId, position: usize) {
        let Some(progress) = self.raft.progress(id) else { return };
        if progress.state != ProgressState::Replicate {
            return;
        }
        let last_sent = progress.next_idx - 1;
        let has_unacked_entries = progress.matched < last_sent;
        // The target of a leadership transfer is checked without delay, because writes are blocked
        // until the transfer ends.
        let is_due = !self.empty_append_waits.contains_key(&id) || self.raft.transferee() == Some(id);

        self.raft.drop_empty_append(position);
        if has_unacked_entries && is_due {
            self.raft.send_empty_append(id, last_sent);
            self.empty_append_waits.insert(id, EMPTY_APPEND_TICKS);
        }
    }

    /// Strips the entries from a retry of an unacknowledged probe.
    ///
    /// While raft probes a follower, it resends its append after each heartbeat, although the first
    /// append may still be in flight. If the first append was lost, the follower responds to the
    /// empty retry, and the next append carries the entries again.
    pub(super) fn strip_duplicate_probes(&mut self, messages: &mut [Message]) {
        for message in messages {
            if message.get_msg_type() != MessageType::MsgAppend || message.entries.is_empty() {
                continue;
            }
            let to = MemberId(message.to);
            let is_probe = self.raft.progress(to).is_some_and(|progress| progress.state == ProgressState::Probe);
            if !is_probe {
                continue;
            }

            let previous_probe = self.unacked_probes.insert(to, message.index);
            if previous_probe == Some(message.index) {
                raft_rs::strip_entries(message);
            }
        }
    }
}

/// Whether a follower has reached raft's limit of in-flight appends, which may be 0.
fn is_paused(progress: &Progress) -> bool {
    progress.ins.full()
}
