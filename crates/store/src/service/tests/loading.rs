//! A member between its old state and the one in a snapshot.

use std::io;

use raftkv_log::StateMachine;
use raftkv_log::internal::Memory;

use super::*;
use crate::Store;
use crate::command::{Envelope, Identity, Proof};
use crate::state::write_snapshot;

const BEHIND: Error = Error::NotApplied(Rejection::Behind);

/// Returns a member with authentication, and with one key for each byte of `keys`.
fn member_with(keys: &[u8]) -> Member {
    let member = Member::start();
    member.apply(2, Command::Auth(AuthChange::Bootstrap.into()));
    let identity = Some(Identity { user: ROOT, proof: Proof::Certificate, has_open_access: true });
    for (index, key) in (3..).zip(keys.chunks(1)) {
        member.apply(index, Envelope { identity, ..Command::Put { key, value: b"1" }.into() });
    }
    member
}

fn unload(member: &Member) -> impl Future<Output = ()> + Unpin {
    Memory(&member.service.log).reorganize(Store::unload)
}

fn load(member: &Member, leader: &Member) {
    let state = leader.service.state().unwrap();
    // The log writes its own part before that of the store: no requests.
    let mut data = vec![0; 8];
    write_snapshot(&state, &mut data).unwrap();
    member.applier.restore(state.applied(), &mut &data[..]).unwrap();
}

#[tokio::test]
async fn loading_member_never_seems_empty() {
    let member = member_with(b"ab");
    let root = user(ROOT);
    let root = member.service.session(&root);
    unload(&member).await;

    assert!(root.is_permitted(Requirement::Root) && !member.session().is_permitted(Requirement::User));
    assert_eq!((member.service.stats().keys, member.service.position().revision), (2, 3));
    assert_eq!(root.get(b"a", None, Stale).await.unwrap_err().error, BEHIND);
    assert_eq!(root.hash(None).await.unwrap_err().error, BEHIND);
    assert_eq!(root.run_scripts(1, |_, _| ()).await, [Err(BEHIND)]);
    assert_eq!(member.service.backup_source().read_journal(), Err(BEHIND));

    load(&member, &member_with(b"abc"));
    assert!(root.get(b"c", None, Stale).await.unwrap().value.is_some());
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_for_reads_and_aborts_the_rest() {
    let member = member_with(b"ab");
    let root = user(ROOT);
    let mut list = member.service.session(&root).parts(Query::new(KeyRange::ALL), Stale).await.unwrap().value;
    let own_snapshots = [(); 2].map(|()| member.service.log.read_stale(Store::snapshot));
    let long_read = member.service.state();

    let mut unloading = unload(&member);
    assert!(timeout(WAIT, &mut unloading).await.is_err(), "the old state is still in use");
    drop(long_read);
    timeout(WAIT, unloading).await.expect("the old state is free");

    load(&member, &member_with(b"abc"));
    assert_eq!(list.next().await, Some(Err(BEHIND)));
    for write in own_snapshots {
        assert_eq!(write(&mut io::sink()).unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }
}

#[tokio::test(start_paused = true)]
async fn watcher_continues_after_the_snapshot() {
    let member = member_with(b"ab");
    let root = user(ROOT);
    let mut watcher = member.service.session(&root).watch(KeyRange::ALL, Some(3)).await.unwrap().value;
    unload(&member).await;
    assert!(watcher.read().unwrap().events.is_empty());
    assert_eq!(watcher.seen(), 2);
    assert!(timeout(WAIT, watcher.changed()).await.is_err());
    let before = Instant::now();
    timeout(WAIT, watcher.wait_for_turn()).await.expect("the front end regains control");
    assert!(before.elapsed() > Duration::ZERO, "the front end does not spin");

    load(&member, &member_with(b"abc"));
    watcher.changed().await;
    assert_eq!(Vec::from_iter(watcher.read().unwrap().events.into_iter().map(|event| event.key)), ["b", "c"]);
}
