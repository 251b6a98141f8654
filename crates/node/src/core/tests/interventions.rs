//! Tests of interventions in raft-rs. `docs/design/raft-rs.md` lists the others.

use MessageType::*;
use raft::eraftpb::EntryType;

use super::shortcuts::{message, responses};
use super::*;

/// Returns the leader of three voters. Member 2 has its entries, and member 3 has none.
fn leader() -> Core {
    let mut core = new_core(&[1, 2, 3], &[]);
    core.campaign();
    settle(&mut core, &[2]);
    core
}

#[test]
fn same_seed_gives_same_election_timeout() {
    let mut timeouts = BTreeSet::new();
    for _ in 0..20 {
        let mut core = new_core(&[1, 2, 3], &[]);
        let mut ticks = 0;
        while core.role() == RaftRole::Follower {
            core.tick();
            ticks += 1;
        }
        timeouts.insert(ticks);
    }
    assert_eq!(timeouts.len(), 1, "{timeouts:?}");
}

#[test]
fn learner_forgets_unreachable_leader() {
    let mut core = new_core(&[2], &[1]);
    for _ in 0..2 {
        responses(&mut core, message(MsgHeartbeat, 2, 2));
        (0..9).for_each(|_| core.tick());
        assert_eq!(core.status().leader, Some(MemberId(2)));

        (0..11).for_each(|_| core.tick());
        assert_eq!(core.status().leader, None);
        assert_eq!(core.status().term, 2);
    }
}

#[test]
fn removed_follower_forgets_leader_and_votes() {
    let mut core = new_core(&[1, 2], &[]);
    let removal = ConfChangeSingle { change_type: ConfChangeType::RemoveNode, node_id: 1, ..Default::default() };
    let change = ConfChangeV2 { changes: vec![removal].into(), ..ConfChangeV2::default() };
    let data = protobuf::Message::write_to_bytes(&change).unwrap().into();
    let entry = Entry { entry_type: EntryType::EntryConfChangeV2, index: 2, term: 2, data, ..Entry::default() };
    core.step(Message { index: 1, log_term: 1, commit: 2, entries: vec![entry].into(), ..message(MsgAppend, 2, 2) });
    settle(&mut core, &[]);
    (0..9).for_each(|_| core.tick());
    assert_eq!(core.status().leader, Some(MemberId(2)));

    for tick in 10..50 {
        core.tick();
        core.step(Message { index: 2, log_term: 2, ..message(MsgRequestPreVote, 2, 3) });
        let sent = Vec::from_iter(core.handle_ready().messages.iter().map(|sent| (sent.msg_type, sent.reject)));
        assert_eq!(sent, [(MsgRequestPreVoteResponse, false)], "tick {tick}");
    }
}

/// Ticks once, and returns the members that are told to campaign.
fn told_to_campaign(core: &mut Core) -> Vec<u64> {
    core.tick();
    let messages = core.handle_ready().messages;
    messages.iter().filter(|sent| sent.msg_type == MsgTimeoutNow).map(|sent| sent.to).collect()
}

#[test]
fn transfer_repeats_timeout_now_until_it_ends() {
    let mut core = leader();
    core.transfer_leadership(|id| id == MemberId(2));
    core.handle_ready();
    for tick in 1..10 {
        assert_eq!(told_to_campaign(&mut core), [2], "tick {tick}");
    }

    assert!(told_to_campaign(&mut core).is_empty());
    assert!(core.is_leader() && !core.is_transferring());
}

#[test]
fn target_without_whole_log_gets_no_timeout_now() {
    let mut core = leader();
    core.transfer_leadership(|id| id == MemberId(3));
    assert!(told_to_campaign(&mut core).is_empty());
    assert!(core.is_transferring());
}

#[test]
fn replication_resumes_after_the_sent_snapshot() {
    let mut core = leader();
    core.shrink(2, 0);
    core.compact(2);
    core.propose(write(1)).unwrap();
    settle(&mut core, &[2]);
    respond(&mut core, 3, MsgHeartbeatResponse, 0);
    let placeholder = core.handle_ready().messages.pop().unwrap();
    assert_eq!(placeholder.get_snapshot().get_metadata().index, 2);

    assert!(core.begin_snapshot_transfer(&placeholder, 3));
    core.report_snapshot(MemberId(3), true);
    assert_eq!(core.progress(MemberId(3)).unwrap().next, 4);
}

/// In particular, member 3 must not be told to commit entries that it lacks.
#[test]
fn liveness_check_equals_rafts_heartbeat() {
    let mut core = leader();
    core.send_liveness_check(7);
    let mut checks = core.handle_ready().messages;
    for check in &mut checks {
        check.clear_context();
    }

    core.send_heartbeats();
    assert_eq!(checks, core.handle_ready().messages);
}

#[test]
fn liveness_check_is_echoed_and_confirms_no_read() {
    let mut cluster = Cluster::new(3);
    cluster.node(1).core.campaign();
    cluster.deliver_all(1);
    let leader = &mut cluster.node(1).core;
    leader.send_liveness_check(1);
    let check = leader.handle_ready().messages.pop().unwrap();
    cluster.deliver(check);
    let response = cluster.network.pop().unwrap();
    assert_eq!(raft_rs::liveness_check_number(&response), Some(1));

    let leader = &mut cluster.node(1).core;
    assert!(leader.read_index(request(1), false));
    leader.step(response);
    let effects = leader.handle_ready();
    assert_eq!(effects.reads, []);
    assert_eq!(raft_rs::liveness_check_number(&effects.messages[0]), None, "a read is no liveness check");
}

#[test]
fn replacement_enters_no_joint_consensus() {
    let mut core = leader();
    let single = |change_type, node_id| ConfChangeSingle { change_type, node_id, ..ConfChangeSingle::default() };
    let changes = vec![single(ConfChangeType::RemoveNode, 3), single(ConfChangeType::AddLearnerNode, 4)];
    core.propose_change(ConfChangeV2 { changes: changes.into(), ..ConfChangeV2::default() }).unwrap();
    let index = core.last_index();
    settle(&mut core, &[2]);

    assert!(core.is_member(MemberId(4)) && !core.is_member(MemberId(3)));
    assert_eq!(core.last_index(), index, "leaving joint consensus would take another entry");
}
