//! A leader and a follower behind a slow link.

use super::*;
use crate::core::disk_log::Fetched;

/// Member 1 leads. Heartbeats to member 3 overtake the entries that wait for the link.
struct SlowFollower {
    cluster: Cluster,
    link: VecDeque<Message>,
    /// The most bytes that have waited for the link while it drained.
    peak_bytes: usize,
}

impl SlowFollower {
    fn new() -> Self {
        let mut cluster = Cluster::new(3);
        cluster.node(1).core.campaign();
        cluster.deliver_all(1);
        assert!(cluster.node(1).core.is_leader());
        SlowFollower { cluster, link: VecDeque::new(), peak_bytes: 0 }
    }

    /// Lets the leader send a heartbeat. Delivers all messages that do not wait for the link.
    fn tick(&mut self) {
        self.cluster.node(1).core.tick();
        loop {
            for id in 1..=3 {
                self.cluster.handle_ready(id);
                self.fetch(id);
                while !self.cluster.node(id).cache.is_empty() {
                    self.cluster.persist(id);
                    self.cluster.handle_ready(id);
                }
            }
            if self.cluster.network.is_empty() {
                return;
            }
            for message in std::mem::take(&mut self.cluster.network) {
                if message.to == 3 && message.get_msg_type() == MessageType::MsgAppend {
                    self.link.push_back(message);
                } else {
                    self.cluster.deliver(message);
                }
            }
        }
    }

    /// Keeps only 8 MiB in memory, and reads older entries from the disk when they are needed.
    fn fetch(&mut self, id: u64) {
        let TestNode { core, disk, committed, .. } = self.cluster.node(id);
        core.shrink(committed.last().map_or(0, |entry| entry.index), 8 << 20);
        for batch in core.update_fetched() {
            let entries = disk.entries.iter().filter(|entry| (batch.first..=batch.last.index).contains(&entry.index));
            core.on_fetched(batch, Some(Fetched::new(batch, entries.cloned().collect()).unwrap()));
        }
    }

    /// Writes 60 MiB.
    fn burst(&mut self) {
        let value = Bytes::from(vec![7; 1 << 20]);
        for _ in 0..60 {
            self.cluster.proposed += 1;
            let write = Payload::one(request(self.cluster.proposed), value.clone());
            self.cluster.node(1).core.propose(vec![write]).unwrap();
            self.tick();
        }
    }

    /// Returns the bytes of the entries that wait for the link.
    fn waiting_bytes(&self) -> usize {
        self.link.iter().flat_map(|message| &message.entries).map(|entry| entry.data.len()).sum()
    }

    /// Drains the link, with a heartbeat after each message. Returns the delivered entry indexes.
    fn catch_up(&mut self) -> Vec<u64> {
        let mut received = Vec::new();
        while let Some(message) = self.link.pop_front() {
            self.peak_bytes = self.peak_bytes.max(self.waiting_bytes());
            received.extend(message.entries.iter().map(|entry| entry.index));
            self.cluster.deliver(message);
            // The second heartbeat repeats a probe that has waited for a fetch.
            self.tick();
            if self.link.is_empty() {
                self.tick();
            }
        }
        let last = self.cluster.node(1).core.last_index();
        assert_eq!(self.cluster.node(3).core.last_index(), last, "member 3 has all entries");
        received
    }
}

/// The transport drops whatever overflows its 32 MiB queue, and raft would retransmit it.
#[test]
fn slow_follower_receives_each_entry_once() {
    let mut slow = SlowFollower::new();
    let first = slow.cluster.node(1).core.last_index() + 1;
    slow.burst();
    assert!((8 << 20..24 << 20).contains(&slow.waiting_bytes()), "{} bytes wait", slow.waiting_bytes());
    let last = slow.cluster.node(1).core.last_index();
    assert_eq!(slow.catch_up(), (first..=last).collect::<Vec<_>>());
    assert!(slow.peak_bytes < 24 << 20, "{} bytes from the disk have waited", slow.peak_bytes);
}

/// The transport does not report each loss.
#[test]
fn entries_lost_on_slow_link_are_sent_again() {
    let mut slow = SlowFollower::new();
    slow.burst();
    slow.link.clear();
    slow.tick();
    slow.catch_up();
}

/// After a broken connection, raft probes the follower again with each heartbeat.
#[test]
fn queued_entries_are_not_resent() {
    let mut slow = SlowFollower::new();
    slow.burst();
    for _ in 0..2 {
        // The connection breaks.
        slow.link.clear();
        slow.cluster.node(1).core.report_unreachable(MemberId(3));
        (0..30).for_each(|_| slow.tick());
        assert_eq!(slow.waiting_bytes(), 1 << 20);
    }
    // The next time, only the entries are lost.
    slow.link.pop_front();
    slow.catch_up();
}
