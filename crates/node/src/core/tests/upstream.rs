//! Shows the effects of the upstream fixes that raft-rs 0.7.0 lacks. `docs/design/raft-rs.md`
//! lists these fixes.

use MessageType::*;

use super::*;

/// Member 1 leads. A rejection from member 3 is delayed until member 3 has acknowledged the very
/// entries that it lacked (tikv/raft-rs#557).
struct LateRejection {
    cluster: Cluster,
    rejection: Message,
    /// The indexes of the entries that member 3 has acknowledged since it sent the rejection.
    acknowledged: Range<u64>,
}

impl LateRejection {
    fn new() -> Self {
        let mut cluster = Cluster::new(3);
        cluster.node(1).core.campaign();
        cluster.deliver_all(1);
        let first = cluster.node(1).core.last_index() + 1;

        // Each entry fills an append, so one probe cannot repeat them all.
        let mut appends = Vec::new();
        for counter in 1..=4 {
            let write = Payload::one(request(counter), Bytes::from(vec![7; 1 << 20]));
            cluster.node(1).core.propose(vec![write]).unwrap();
            cluster.handle_ready(1);
            appends.extend(cluster.network.extract_if(.., |message| message.to == 3));
        }
        cluster.deliver_all(1);

        // The last append overtakes the others.
        cluster.deliver(appends.pop().unwrap());
        let rejection = cluster.network.pop().unwrap();
        assert!(rejection.reject);
        cluster.network.extend(appends);
        cluster.deliver_all(1);
        LateRejection { cluster, rejection, acknowledged: first..first + 3 }
    }

    fn leader(&mut self) -> &mut Core {
        &mut self.cluster.node(1).core
    }

    /// Delivers the rejection after a broken connection, when the leader probes member 3 again.
    fn deliver_rejection(&mut self) {
        self.leader().report_unreachable(MemberId(3));
        self.cluster.deliver(self.rejection.clone());
        let progress = self.leader().progress(MemberId(3)).unwrap();
        assert_eq!(progress.matched, self.acknowledged.end - 1);
        assert_eq!(progress.next, self.acknowledged.start, "raft has moved back behind acknowledged entries");
    }

    /// Checks that member 3 has the leader's log after this many heartbeats, and needs no more probes.
    fn assert_catches_up(&mut self, heartbeats: usize) {
        self.cluster.deliver_all(1);
        for _ in 0..heartbeats {
            self.leader().tick();
            self.cluster.deliver_all(1);
        }
        let progress = self.leader().progress(MemberId(3)).unwrap();
        assert_eq!((progress.state, progress.matched), (ProgressState::Replicate, self.leader().last_index()));
    }
}

/// Flow control measures its window from `matched` to `next`, which are in the wrong order here.
#[test]
fn late_rejection_only_repeats_entries() {
    let mut late = LateRejection::new();
    late.deliver_rejection();

    let [probe] = &late.cluster.network[..] else { panic!("the leader sends one probe") };
    assert_eq!((probe.get_msg_type(), probe.entries[0].index), (MsgAppend, late.acknowledged.start));
    late.assert_catches_up(2);
}

#[test]
fn late_rejection_may_cost_a_needless_snapshot() {
    for is_delivered in [true, false] {
        let mut late = LateRejection::new();
        let matched = late.acknowledged.end - 1;
        late.leader().shrink(matched, 0);
        late.leader().compact(matched);
        late.deliver_rejection();

        let snapshot = late.cluster.network.pop().unwrap();
        assert_eq!(snapshot.get_msg_type(), MsgSnapshot);
        assert!(late.leader().begin_snapshot_transfer(&snapshot, matched));
        late.leader().report_snapshot(MemberId(3), is_delivered);
        late.assert_catches_up(1);
    }
}

/// Raft never shrinks its buffer of new entries (tikv/raft-rs#589). The core empties the buffer in
/// each iteration, even if no write becomes durable.
#[test]
fn stalled_disk_does_not_grow_rafts_entry_buffer() {
    let mut core = new_core(&[1], &[]);
    core.campaign();
    settle(&mut core, &[]);
    let capacity = core.raft.unstable().entries.capacity();

    for counter in 1..=100 {
        core.propose(vec![Payload::one(request(counter), Bytes::from("value"))]).unwrap();
        core.handle_ready();
    }
    assert_eq!(core.last_index() - core.durable_index(), 100);
    assert_eq!(core.raft.unstable().entries.capacity(), capacity);
}
