//! What a member waits for before it erases its files, and what it reports as remaining.

use raftkv_channels::respond;
use raftkv_log::status::{NodeStatus, Position, Queues, RaftRole, SnapshotStatus, WalStatus};

use super::*;
use crate::command::{Envelope, JournalChange};
use crate::state::Results;

const PUT: Command<'_> = Command::Put { key: b"k", value: b"1" };

/// Returns the status of a node with these directories of older files.
fn node_status(set_aside: &[&str]) -> NodeStatus {
    let (role, term, leader) = (RaftRole::Follower, 1, None);
    NodeStatus {
        id: MemberId(1),
        bootstrap_hash: String::new(),
        cluster_id: None,
        role,
        term,
        leader,
        commit: 1,
        position: Position {
            role,
            term,
            leader,
            stored: 1,
            committed: 1,
            applied: 1,
            log_terms: Vec::new(),
            round_trip_seconds: None,
            is_last_resort: false,
        },
        members: Vec::new(),
        upgrade_waits_for: Vec::new(),
        snapshot: SnapshotStatus { index: 0, log_from: 2, error: None },
        wal: WalStatus {
            segments: 1,
            disk_bytes: 0,
            active_bytes: 0,
            available_bytes: 0,
            queued_bytes: 0,
            full: false,
            hung: false,
            syncs: 0,
            written_bytes: 0,
            cut_bytes: 0,
        },
        queues: Queues { proposals: 0, proposed_bytes: 0, reads: 0, unapplied_bytes: 0 },
        findings: Vec::new(),
        verify_error: None,
        set_aside: set_aside.iter().map(|dir| dir.to_string()).collect(),
    }
}

/// Runs an erasure, and returns what remains. `log` handles a request, or passes it on to a healthy
/// node by returning it.
async fn erase(
    mut member: Member,
    mut log: impl FnMut(&Member, Request<Results>) -> Option<Request<Results>>,
) -> Vec<String> {
    let (service, caller) = (member.service.clone(), caller());
    let session = service.session(&caller);
    let erasure = member.serve(session.erase(), |member, request| match log(member, request) {
        Some(Request::EraseFiles { reply }) => respond(reply, true),
        Some(Request::Status { reply }) => respond(reply, node_status(&[])),
        Some(request) => member.commit(request),
        None => {}
    });
    erasure.await.unwrap().value.remaining
}

fn apply_next<'a>(member: &Member, envelope: impl Into<Envelope<'a>>) {
    member.apply(member.service.position().index + 1, envelope);
}

fn txn(op: Op<'_>) -> Command<'_> {
    Command::Txn(vec![Block { then: vec![op], ..Block::default() }])
}

fn get() -> Op<'static> {
    Op::Get(Query::new(KeyRange::One(b"k".into())))
}

fn change_journal(member: &Member, change: JournalChange) {
    apply_next(member, Command::RecordBackup { term: 1, record: "", journal: Box::new(change) });
}

#[tokio::test(start_paused = true)]
async fn erasure_reports_files_after_two_attempts() {
    for (outcomes, failures) in [(&[true][..], 0), (&[false, true], 0), (&[false, false], 1)] {
        let mut outcomes = outcomes.iter();
        let remaining = erase(Member::start(), |_, request| {
            let Request::EraseFiles { reply } = request else { return Some(request) };
            respond(reply, *outcomes.next().unwrap());
            None
        })
        .await;
        assert_eq!((remaining.len(), outcomes.len()), (failures, 0), "{remaining:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn erasure_reports_files_that_were_set_aside() {
    let remaining = erase(Member::start(), |_, request| {
        let Request::Status { reply } = request else { return Some(request) };
        respond(reply, node_status(&["/data/set-aside"]));
        None
    });
    assert_eq!(remaining.await, ["it has a copy of older data; delete /data/set-aside"]);
}

/// The member lags, and applies the write only when it catches up. The store's clock then stands
/// still, so the stored result never expires.
#[tokio::test(start_paused = true)]
async fn erasure_reports_a_result_stored_before_it() {
    let mut missed = Some(Envelope { idempotency_key: Some(b"once"), ..txn(get()).into() });
    let member = Member::start();
    apply_next(&member, PUT);
    let remaining = erase(member, |member, request| {
        if let Some(write) = missed.take_if(|_| matches!(request, Request::Read { .. })) {
            apply_next(member, write);
        }
        Some(request)
    })
    .await;
    assert!(matches!(&remaining[..], [why] if why.contains("stored results")), "{remaining:?}");
}

/// The store's clock stands still, so an erasure that waits for a result fails.
#[tokio::test(start_paused = true)]
async fn erasure_waits_only_for_revealing_results() {
    let put = |key| Command::Put { key, value: b"1" };
    let delete = |prev| txn(Op::Delete { keys: KeyRange::One(b"k".into()), prev });
    // Each command says whether it has an idempotency key.
    let stories = [
        ("a kept value", false, [(true, PUT), (true, put(b"other"))]),
        ("a deletion", false, [(false, PUT), (true, delete(false))]),
        ("a returned value", true, [(false, PUT), (true, delete(true))]),
        ("the hash of a deleted value", true, [(true, PUT), (false, delete(false))]),
        ("the hash of a replaced value", true, [(true, PUT), (false, PUT)]),
    ];
    for (story, waits, commands) in stories {
        let member = Member::start();
        let compact = (true, Command::Compact { revision: 3 });
        for (number, (has_key, command)) in (b'a'..).zip(commands.into_iter().chain([compact])) {
            let key = [number];
            let is_long = matches!(command, Command::Compact { .. });
            apply_next(&member, Envelope { idempotency_key: has_key.then_some(&key[..]), is_long, ..command.into() });
        }
        assert_eq!(member.service.stats().compacted, 3);
        assert_eq!(erase(member, |_, request| Some(request)).await.len(), usize::from(waits), "{story}");
    }
}

/// Clients keep writing, so the journal is never empty.
#[tokio::test(start_paused = true)]
async fn erasure_waits_only_for_older_journal_records() {
    for (is_uploading, failures) in [(true, 0), (false, 1)] {
        let member = Member::start();
        change_journal(&member, JournalChange::Reset { bytes_max: 1 << 20 });
        let remaining = erase(member, |member, request| {
            if is_uploading {
                change_journal(member, JournalChange::Release(member.service.state().unwrap().journal().end()));
            }
            apply_next(member, PUT);
            Some(request)
        })
        .await;
        assert_eq!(remaining.len(), failures, "{remaining:?}");
    }
}

/// `Member::commit` panics at a request to erase the files.
#[tokio::test(start_paused = true)]
async fn erasure_without_the_root_role_is_denied() {
    as_root(async |root| {
        let app = add_user(root, "app").await;
        assert_eq!(root.service.session(&app).erase().await.unwrap_err().error, FORBIDDEN);
    })
    .await;
}
