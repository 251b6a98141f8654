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

    /// Writes a value, and lets a tick pass.
    fn write(&mut self, value: Bytes) {
        self.cluster.proposed += 1;
        let write = Payload::one(request(self.cluster.proposed), value);
        self.cluster.node(1).core.propose(vec![write]).unwrap();
        self.tick();
    }

    /// Writes 60 MiB.
    fn burst(&mut self) {
        let value = Bytes::from(vec![7; 1 << 20]);
        (0..60).for_each(|_| self.write(value.clone()));
    }

    /// Drops the messages that wait for the link, and returns the ticks until the next append.
    fn ticks_until_append(&mut self) -> Option<u32> {
        self.link.clear();
        (1..100).find(|_| {
            self.tick();
            !self.link.is_empty()
        })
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
    slow.ticks_until_append();
    slow.catch_up();
}

/// On a congested link, an empty append for each heartbeat would delay the entries further.
#[test]
fn late_follower_gets_one_empty_append_per_second() {
    for is_window_full in [false, true] {
        let mut slow = SlowFollower::new();
        if is_window_full {
            slow.burst();
        } else {
            slow.write(Bytes::from_static(b"x"));
        }
        slow.ticks_until_append();
        for _ in 0..3 {
            assert_eq!(slow.ticks_until_append(), Some(10));
            assert!(slow.link.len() == 1 && slow.link[0].entries.is_empty(), "{} appends", slow.link.len());
        }
        slow.catch_up();
        assert_eq!(slow.ticks_until_append(), None, "the follower has acknowledged everything");
    }
}

#[test]
fn reopened_stream_or_transfer_waits_no_second() {
    let events: [fn(&mut Core); 3] = [
        |leader| leader.report_unreachable(MemberId(3)),
        |leader| leader.send_heartbeats(),
        |leader| assert!(leader.transfer_leadership(|id| id == MemberId(3)).is_some()),
    ];
    for event in events {
        let mut slow = SlowFollower::new();
        slow.write(Bytes::from_static(b"x"));
        slow.ticks_until_append();
        event(&mut slow.cluster.node(1).core);
        // A transfer begins with an append of its own, which is lost, too.
        slow.cluster.node(1).core.handle_ready();
        assert_eq!(slow.ticks_until_append(), Some(1));
    }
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
