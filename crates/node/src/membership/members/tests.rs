//! Tests of peer checks and membership change validation.

use raft::eraftpb::ConfChangeType;
use raftkv_channels::{ChangeFailure, RequestId};
use raftkv_cluster::URLS_MAX;
use raftkv_cluster::settings::Setting;

use super::*;
use crate::formats::logged_change::LoggedChange;
use crate::reconfiguration::decision::{Decision, voters_after};

fn member(id: u64, port: u64) -> Member {
    Member { id: MemberId(id), urls: vec![PeerUrl::parse(&format!("http://127.0.0.1:{port}")).unwrap()] }
}

fn members(id: u64, count: u64, fresh: bool) -> Members {
    let initial_members: Vec<Member> = (1..=count).map(|id| member(id, 9000 + id)).collect();
    let meta = Meta::bootstrap(&initial_members);
    // The log may still have the directory ID of a removed member.
    let mut members = Members::new(MemberId(id), &meta, BTreeMap::from([(MemberId(9), 99)]), fresh);
    members.set_own(process(10 + id));
    members
}

fn process(directory_id: u64) -> Process {
    Process { directory_id, boot: 1, ..Process::default() }
}

#[test]
fn foreign_directory_ids_are_not_persisted() {
    let mut members = members(1, 3, true);
    members.check_process(MemberId(2), process(22));
    members.check_process(MemberId(3), process(33));
    assert_eq!(members.take_directory_ids_to_write(), BTreeMap::new());
    assert_eq!(
        members.check_process(MemberId(3), process(34)),
        DirectoryCheck::Other,
        "the ID is enforced from memory"
    );
    members.vote_guard.accepted(MemberId(2));
    assert_eq!(members.take_directory_ids_to_write(), BTreeMap::from([(MemberId(2), 22)]));
    members.learn_cluster_id(ClusterId::new(7).unwrap(), 1);
    assert_eq!(members.take_directory_ids_to_write(), BTreeMap::from([(MemberId(3), 33)]));
}

/// The other initial members bootstrapped the cluster while a leftover member 5 blocked this one.
#[test]
fn successor_of_leftover_member_is_accepted() {
    let mut members = members(1, 5, true);
    members.check_process(MemberId(5), process(55));
    members.vote_guard.rejected(MemberId(5));
    members.learn_cluster_id(ClusterId::new(7).unwrap(), 1);
    members.forget_older_cluster();
    assert_eq!(members.take_directory_ids_to_write(), BTreeMap::new());
    assert_eq!(members.check_process(MemberId(5), process(56)), DirectoryCheck::New);
}

#[test]
fn member_with_other_directory_id_is_rejected() {
    let mut members = members(1, 3, false);
    assert_eq!(members.check_process(MemberId(2), process(77)), DirectoryCheck::New);
    assert_eq!(members.check_process(MemberId(2), process(77)), DirectoryCheck::Known);
    assert_eq!(
        members.check_process(MemberId(2), process(78)),
        DirectoryCheck::Other,
        "the directory was wiped, or belongs to another member"
    );
    assert_eq!(members.check_process(MemberId(4), process(77)), DirectoryCheck::NotAMember);
    assert_eq!(
        members.check_process(MemberId(1), process(77)),
        DirectoryCheck::NotAMember,
        "a peer uses the ID of this node"
    );
    members.learn(MemberId(2), process(79));
    members.learn(MemberId(3), process(80));
    assert_eq!(
        (members.check_process(MemberId(2), process(77)), members.check_process(MemberId(3), process(81))),
        (DirectoryCheck::Known, DirectoryCheck::Other)
    );
    assert_eq!(members.pending_update(), Some((MemberId(1), process(11))));
    members.learn(MemberId(1), process(11));
    assert_eq!(members.pending_update(), None);
}

#[test]
fn fresh_member_votes_after_quorum_accepted_it() {
    let mut five = members(1, 5, true);
    five.vote_guard.hold_vote(Message { from: 2, term: 2, ..Message::default() });
    five.vote_guard.hold_vote(Message { from: 2, term: 3, ..Message::default() });
    five.vote_guard.accepted(MemberId(2));
    assert!(!five.may_vote() && five.release_votes().is_empty());
    five.vote_guard.accepted(MemberId(3));
    assert!(five.may_vote());
    assert_eq!(five.release_votes().iter().map(|vote| vote.term).collect::<Vec<_>>(), [3]);
    assert!(five.release_votes().is_empty());
    assert!(members(1, 1, true).may_vote(), "it is the only member");
    // A member of an older cluster knows this one under a different directory ID.
    assert!(five.vote_guard.rejected(MemberId(9)) && !five.vote_guard.rejected(MemberId(9)) && !five.may_vote());
    five.cluster_id = ClusterId::new(7);
    assert!(five.may_vote(), "the others have bootstrapped the cluster");
    assert!(members(1, 5, false).may_vote());
}

fn configuration_of(voters: &[u64], learners: &[u64]) -> Configuration {
    Configuration::from(&(voters.to_vec(), learners.to_vec()).into())
}

fn configuration(members: &Members) -> Configuration {
    let (voters, learners): (Vec<MemberId>, Vec<MemberId>) =
        members.members.keys().partition(|member| members.voters.contains(member));
    Configuration { voters, learners, ..Configuration::default() }
}

fn validate(members: &Members, change: ClusterChange) -> Result<Decision, ChangeFailure> {
    let logged = LoggedChange { request: RequestId { node: MemberId(1), boot: 1, counter: 1 }, change };
    members.validate(&logged, &configuration(members))
}

fn rejection(members: &Members, change: ClusterChange) -> String {
    match validate(members, change) {
        Err(ChangeFailure::Conflict(reason)) => reason.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn harmful_change_is_rejected_with_reason() {
    let mut three = members(1, 3, false);
    assert!(rejection(&three, ClusterChange::Add(member(4, 9002))).contains("address of member 2"));
    assert!(rejection(&three, ClusterChange::Remove(MemberId(4))).contains("no member 4"));
    assert!(matches!(validate(&three, ClusterChange::Remove(MemberId(3))), Ok(Decision::Propose(_))));
    assert_eq!(validate(&three, ClusterChange::Remove(MemberId(1))), Ok(Decision::LeadershipTransfer(None)));
    assert!(rejection(&members(1, 1, false), ClusterChange::Remove(MemberId(1))).contains("last voter"));
    three.apply(&ClusterChange::Remove(MemberId(3)), &configuration_of(&[1, 2], &[]));
    assert!(rejection(&three, ClusterChange::Add(member(3, 9003))).contains("cannot be reused"));
    assert!(matches!(validate(&three, ClusterChange::Add(member(4, 9003))), Ok(Decision::Propose(_))), "its successor");
    assert_eq!(three.check_process(MemberId(3), process(1)), DirectoryCheck::Removed);
}

/// A loopback URL is unreachable from other machines.
#[test]
fn member_out_of_reach_is_rejected() {
    let mut members = members(1, 1, false);
    let at = |id, url| ClusterChange::Add(Member { id, urls: vec![PeerUrl::parse(url).unwrap()] });
    assert!(rejection(&members, at(MemberId(2), "http://10.0.0.2:1")).contains("member 1 has the loopback URL"));
    let moved = at(MemberId(1), "http://10.0.0.1:1");
    assert!(validate(&members, moved.clone()).is_ok());
    members.apply(&moved, &configuration_of(&[1], &[]));
    assert!(rejection(&members, at(MemberId(2), "http://localhost:1")).contains("member 2 has the loopback URL"));
    let added = at(MemberId(2), "http://10.0.0.2:1");
    assert!(validate(&members, added.clone()).is_ok());
    members.apply(&added, &configuration_of(&[1], &[2]));
    assert!(rejection(&members, at(MemberId(2), "http://localhost:1")).contains("has the loopback URL"), "no way back");
}

/// Another version may forward such a change. The member could not be stored in a snapshot, or no
/// peer would connect to it.
#[test]
fn member_without_id_or_valid_urls_is_rejected() {
    let three = members(1, 3, false);
    let urls = |count: usize| vec![member(4, 9004).urls[0].clone(); count];
    for (id, count) in [(0, 1), (4, 0), (4, URLS_MAX + 1)] {
        let rejected = validate(&three, ClusterChange::Add(Member { id: MemberId(id), urls: urls(count) }));
        assert!(matches!(rejected, Err(ChangeFailure::Invalid(_))), "{id}, {count} URLs: {rejected:?}");
    }
    assert!(validate(&three, ClusterChange::Add(Member { id: MemberId(4), urls: urls(URLS_MAX) })).is_ok());
}

#[test]
fn new_member_is_learner_and_moved_one_keeps_its_vote() {
    let mut three = members(1, 3, false);
    assert_eq!(validate(&three, ClusterChange::Add(member(2, 9002))), Ok(Decision::AlreadyApplied(MemberId(2))));
    let kind = |members: &Members, change| match validate(members, change) {
        Ok(Decision::Propose(change)) => change.changes[0].get_change_type(),
        other => panic!("{other:?}"),
    };
    assert_eq!(kind(&three, ClusterChange::Add(member(4, 9004))), ConfChangeType::AddLearnerNode);
    assert_eq!(kind(&three, ClusterChange::Add(member(2, 9009))), ConfChangeType::AddNode);
    let urls = vec![member(2, 9002).urls[0].clone(), member(2, 9009).urls[0].clone()];
    assert_eq!(
        kind(&three, ClusterChange::Add(Member { id: MemberId(2), urls })),
        ConfChangeType::AddNode,
        "another address"
    );
    three.apply(&ClusterChange::Add(member(4, 9004)), &configuration_of(&[1, 2, 3], &[4]));
    assert_eq!(kind(&three, ClusterChange::Add(member(4, 9009))), ConfChangeType::AddLearnerNode);
}

#[test]
fn discovered_url_is_used_until_log_has_it() {
    let mut three = members(1, 3, false);
    let url = |port| member(2, port).urls.remove(0);
    assert!(!three.locate(MemberId(2), url(9002)) && !three.locate(MemberId(4), url(9004)));
    assert!(three.locate(MemberId(2), url(8002)) && !three.locate(MemberId(2), url(8002)));
    assert_eq!(three.addresses(), [member(1, 9001), member(2, 8002), member(3, 9003)]);
    assert!(three.locate(MemberId(2), url(9002)), "the member has moved back");
    assert_eq!(three.addresses(), three.list());
    three.locate(MemberId(2), url(8002));
    for port in [8002, 7002] {
        three.apply(&ClusterChange::Move(member(2, port)), &configuration(&three));
        assert_eq!(three.addresses()[1], member(2, port));
    }
}

#[test]
fn own_move_is_pending_until_log_has_it() {
    let (mut from_log, mut from_snapshot, moved) = (members(1, 3, false), members(1, 3, false), member(1, 8001));
    for members in [&mut from_log, &mut from_snapshot] {
        members.advertise(&moved.urls).unwrap();
        assert_eq!(members.pending_move().as_ref(), Some(&moved));
    }
    let configuration = configuration(&from_log);
    from_log.apply(&ClusterChange::Move(moved), &configuration);
    from_snapshot.restore(&from_log.meta(LogPosition { index: 9, term: 2 }, 0, &configuration));
    assert_eq!((from_log.pending_move(), from_snapshot.pending_move()), (None, None));
    from_log.apply(&ClusterChange::Add(member(1, 7001)), &configuration);
    assert_eq!(from_log.pending_move(), None, "the member does not undo an operator's change");
}

#[test]
fn only_change_of_voters_needs_a_quorum() {
    let mut three = members(1, 3, false);
    three.apply(&ClusterChange::Add(member(4, 9004)), &configuration_of(&[1, 2, 3], &[4]));
    let after = |change| voters_after(&change, &configuration(&three));
    assert_eq!(
        after(ClusterChange::Promote(MemberId(4))),
        Some(vec![MemberId(1), MemberId(2), MemberId(3), MemberId(4)])
    );
    assert_eq!(after(ClusterChange::Remove(MemberId(2))), Some(vec![MemberId(1), MemberId(3)]));
    assert_eq!((after(ClusterChange::Remove(MemberId(4))), after(ClusterChange::Add(member(5, 9005)))), (None, None));
    assert_eq!(validate(&three, ClusterChange::Promote(MemberId(2))), Ok(Decision::AlreadyApplied(MemberId(2))));
    assert!(rejection(&three, ClusterChange::Promote(MemberId(5))).contains("not a learner"));
}

#[test]
fn removed_voter_no_longer_counts() {
    let mut members = members(2, 3, true);
    members.vote_guard.accepted(MemberId(3));
    assert!(!members.is_lowest() && members.may_vote());
    members.apply(&ClusterChange::Remove(MemberId(1)), &configuration_of(&[2, 3], &[]));
    assert!(members.is_lowest());
}

#[test]
fn view_includes_directories_from_handshakes() {
    let mut three = members(1, 3, false);
    three.check_process(MemberId(2), process(22));
    let directories = three.view(None, 1, LogPosition::default(), false).directories;
    assert_eq!([1, 2, 3].map(|id| directories.get(&MemberId(id))), [Some(&11), Some(&22), None]);
}

#[test]
fn membership_survives_snapshot() {
    let mut three = members(1, 3, false);
    three.learn(MemberId(3), process(78));
    three.apply(&ClusterChange::Remove(MemberId(3)), &configuration_of(&[1, 2], &[]));
    three.apply(&ClusterChange::Add(member(4, 9004)), &configuration_of(&[1, 2], &[4]));
    three.learn(MemberId(2), process(77));
    let meta = three.meta(LogPosition { index: 9, term: 2 }, 0, &configuration_of(&[1, 2], &[4]));
    let mut other = members(2, 3, true);
    other.restore(&meta);
    assert_eq!(other.list(), three.list());
    assert_eq!(
        (other.check_process(MemberId(3), process(1)), other.check_process(MemberId(4), process(1))),
        (DirectoryCheck::Removed, DirectoryCheck::New)
    );
    assert_eq!(meta.processes, BTreeMap::from([(MemberId(2), process(77))]), "only members that are in the log");
}

/// Returns a member's process at the given boot.
fn started(id: u64, boot: u64, name: &str, command_format: u32) -> Process {
    Process {
        directory_id: 10 + id,
        boot,
        profile: Profile { name: name.to_owned(), command_format, ..Profile::default() },
    }
}

/// The log is updated when a member restarts with a new name. A leader that only knows an earlier
/// boot changes nothing.
#[test]
fn log_tracks_member_profiles() {
    let mut two = members(1, 2, false);
    two.set_own(started(1, 1, "a", 1));
    assert_eq!(two.check_process(MemberId(2), started(2, 5, "b", 1)), DirectoryCheck::New);
    for id in [1, 2] {
        let pending_update = two.pending_update().unwrap();
        assert_eq!(pending_update.0, MemberId(id));
        two.learn(pending_update.0, pending_update.1);
    }
    assert_eq!(two.pending_update(), None);
    assert_eq!(two.check_process(MemberId(2), started(2, 6, "b", 1)), DirectoryCheck::Known);
    assert_eq!(two.pending_update(), None, "the profile is unchanged");
    let renamed = started(2, 7, "c", 1);
    two.check_process(MemberId(2), renamed.clone());
    assert_eq!(two.pending_update(), Some((MemberId(2), renamed.clone())));
    assert_eq!(two.profile(MemberId(2)).name, "c", "the list does not wait for the log");
    two.check_process(MemberId(2), started(2, 6, "b", 1));
    assert_eq!(two.pending_update(), Some((MemberId(2), renamed.clone())), "a delayed handshake of an earlier boot");
    two.learn(MemberId(2), started(2, 8, "d", 1));
    assert_eq!(
        (two.pending_update(), two.profile(MemberId(2)).name),
        (None, "d".to_owned()),
        "another leader knows of a later start"
    );
    two.learn(MemberId(2), Process { directory_id: 5, ..started(2, 9, "e", 1) });
    assert_eq!(two.profile(MemberId(2)).name, "d", "another data directory");
}

/// The new format also waits for a member that is down.
#[test]
fn new_format_is_used_once_all_members_know_it() {
    let mut three = members(1, 3, false);
    three.learn_cluster_id(ClusterId::new(9).unwrap(), 4);
    three.learn_cluster_id(ClusterId::new(8).unwrap(), 5);
    assert_eq!(three.command_format(), 4, "the first cluster ID wins");
    for id in [1, 2] {
        three.learn(MemberId(id), started(id, 1, "", 5));
    }
    assert_eq!(
        (three.command_format(), three.too_old_for(5).next()),
        (4, Some(MemberId(3))),
        "member 3 has never been started"
    );
    three.learn(MemberId(3), started(3, 1, "", 4));
    assert_eq!((three.command_format(), three.too_old_for(5).next()), (4, Some(MemberId(3))));
    three.learn(MemberId(3), started(3, 2, "", 6));
    assert_eq!((three.command_format(), three.too_old_for(5).next()), (5, None));
    three.learn(MemberId(3), started(3, 3, "", 4));
    assert_eq!(three.command_format(), 5, "the log may contain such commands");
    let (added, removed) = (ClusterChange::Add(member(4, 9004)), ClusterChange::Remove(MemberId(1)));
    three.apply(&added, &configuration_of(&[1, 2, 3], &[4]));
    assert_eq!(three.command_format(), 5, "a new member changes nothing");
    let join = |command_format| {
        let directory = Some(JoinerDirectory { directory_id: 14, command_format });
        ClusterChange::Join(JoinRequest {
            id: MemberId(4),
            urls: member(4, 9004).urls,
            stays_learner: false,
            directory,
            replaces: None,
        })
    };
    assert!(rejection(&three, join(4)).contains("too old"));
    assert!(validate(&three, join(5)).is_ok());
    for (id, format) in [(2, 6), (3, 6), (4, 7)] {
        three.learn(MemberId(id), started(id, 9, "", format));
    }
    assert_eq!(three.too_old_for(6).next(), Some(MemberId(1)));
    three.apply(&removed, &configuration_of(&[2, 3], &[4]));
    assert_eq!(three.command_format(), 6, "the old member is gone");
    let mut other = members(2, 3, true);
    other.restore(&three.meta(LogPosition { index: 9, term: 2 }, 0, &configuration_of(&[2, 3], &[4])));
    assert_eq!((other.command_format(), other.profile(MemberId(4))), (6, three.profile(MemberId(4))));
}

#[test]
fn logged_process_replaces_leftover_member() {
    let mut members = members(1, 5, true);
    members.check_process(MemberId(5), process(55));
    members.vote_guard.rejected(MemberId(5));
    members.learn_cluster_id(ClusterId::new(7).unwrap(), 1);
    members.learn(MemberId(5), process(56));
    members.forget_older_cluster();
    assert_eq!(members.processes[&MemberId(5)].directory_id, 56);
    assert_eq!(members.check_process(MemberId(5), process(55)), DirectoryCheck::Other);
}

/// Returns the change that replaces member `old` by member `id`.
fn replacement(old: u64, id: u64) -> ClusterChange {
    ClusterChange::Join(JoinRequest {
        id: MemberId(id),
        urls: member(old, 9000 + old).urls,
        replaces: Some(MemberId(old)),
        ..JoinRequest::default()
    })
}

#[test]
fn removal_of_successor_keeps_predecessor_out() {
    let (mut three, configuration) = (members(1, 3, false), Configuration::default());
    three.apply(&replacement(3, 4), &configuration);
    three.apply(&replacement(2, 5), &configuration);
    assert!(three.replaced(MemberId(3)).is_some());
    three.apply(&ClusterChange::Remove(MemberId(4)), &configuration);
    assert_eq!([2, 3, 4].map(|id| three.replaced(MemberId(id)).is_some()), [true, false, false]);
}

#[test]
fn snapshot_has_only_the_newest_replacements() {
    let (mut many, configuration) = (members(1, 66, false), Configuration::default());
    (2..=66).for_each(|id| many.apply(&replacement(id, 100 + id), &configuration));
    let mut other = members(1, 3, false);
    other.restore(&many.meta(LogPosition { index: 9, term: 2 }, 0, &configuration));
    assert_eq!([2, 3, 66].map(|id| other.replaced(MemberId(id)).is_some()), [false, true, true]);
    assert!(other.is_removed(MemberId(2)));
}

fn with_retention(id: u64, boot: u64, retention: u64) -> Process {
    let mut process = started(id, boot, "", 1);
    process.profile.settings.insert("retention".to_owned(), Setting::new(retention));
    process
}

/// Logs all pending profiles, and returns the metadata of a snapshot.
fn log_profiles(members: &mut Members) -> Meta {
    while let Some((id, process)) = members.pending_update() {
        members.learn(id, process);
    }
    members.meta(LogPosition { index: 9, term: 2 }, 0, &configuration_of(&[1, 2], &[]))
}

#[test]
fn snapshot_has_the_settings_of_all_voters() {
    let mut two = members(1, 2, false);
    two.set_own(with_retention(1, 1, 3));
    log_profiles(&mut two);
    assert_eq!(two.settings().agreed("retention"), None, "member 2 has never started");

    two.check_process(MemberId(2), with_retention(2, 1, 90));
    let mut other = members(3, 2, true);
    other.restore(&log_profiles(&mut two));
    assert_eq!(other.settings().agreed("retention"), Some(90), "it has met neither voter");
}

#[test]
fn only_the_latest_start_of_each_voter_counts() {
    let mut two = members(1, 2, false);
    two.set_own(with_retention(1, 1, 3));
    two.check_process(MemberId(2), with_retention(2, 1, 3));
    log_profiles(&mut two);
    two.check_process(MemberId(2), with_retention(2, 2, 30));
    assert_eq!(two.settings().agreed("retention"), Some(30), "the log still has 3");
    two.learn(MemberId(2), with_retention(2, 3, 20));
    assert_eq!(two.settings().agreed("retention"), Some(20), "the log has a later start");

    two.apply(&ClusterChange::Add(member(3, 9003)), &configuration_of(&[1, 2], &[3]));
    two.check_process(MemberId(3), with_retention(3, 1, 90));
    assert_eq!(two.settings().agreed("retention"), Some(20));
    two.apply(&ClusterChange::Promote(MemberId(3)), &configuration_of(&[1, 2, 3], &[]));
    assert_eq!(two.settings().agreed("retention"), Some(90));
}

#[test]
fn lost_disk_changes_no_setting() {
    let mut two = members(1, 2, false);
    two.set_own(with_retention(1, 1, 3));
    two.check_process(MemberId(2), with_retention(2, 1, 90));
    log_profiles(&mut two);
    // The second disk is lost before its member votes.
    for id in [3, 4] {
        let directory = Some(JoinerDirectory { directory_id: 10 + id, command_format: 1 });
        let join =
            JoinRequest { id: MemberId(id), directory, replaces: Some(MemberId(id - 1)), ..JoinRequest::default() };
        let configuration = configuration_of(&[1], &[id]);
        two.apply(&ClusterChange::Join(join), &configuration);
        two.restore(&two.meta(LogPosition { index: 9, term: 2 }, 0, &configuration));
        assert_eq!(two.settings().agreed("retention"), Some(90));
    }
    two.check_process(MemberId(4), with_retention(4, 1, 30));
    assert_eq!(two.settings().agreed("retention"), Some(30));
    two.apply(&ClusterChange::Remove(MemberId(4)), &configuration_of(&[1], &[]));
    assert_eq!(two.settings().agreed("retention"), Some(3));
}
