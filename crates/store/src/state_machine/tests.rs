use std::sync::Arc;

use raftkv_channels::{Applied, Commit, Payload, RequestId, commit_channel};
use raftkv_log::MemberId;
use raftkv_log::testing::Applier;
use tokio::sync::oneshot;

use super::*;
use crate::command::Command;
use crate::state::write_snapshot;
use crate::state::{CommandResult, Output};

fn written(revision: u64) -> Results {
    [CommandResult::new(revision, Ok(Output::Put))].into()
}

fn put(index: u64, key: &[u8], value: &[u8]) -> Commit<Results> {
    let request = RequestId { node: MemberId(1), boot: 1, counter: index };
    let payload = Payload::one(request, Command::Put { key, value }.encode().unwrap());
    Commit::Apply { position: LogPosition { index, term: 1 }, payload, replies: vec![None] }
}

/// Another hash would look like a corrupt state during an upgrade.
#[test]
fn state_hash_keeps_its_format() {
    let store = Applier::new(Store::initial(1));
    store.apply([put(2, b"a", b"1"), put(3, b"b", b"2"), put(4, b"a", b"3")]).unwrap();
    assert_eq!(store.view().state().state_hash(), 17_077_957_683_070_805_250);
}

#[tokio::test]
async fn write_is_visible_before_its_response() {
    let store = Applier::new(Store::initial(1));
    let view = store.view();
    let (sender, receiver) = commit_channel();
    let task = tokio::spawn(store.run(receiver));
    let (reply, response) = oneshot::channel();
    let (read_reply, read) = oneshot::channel();
    let request = RequestId { node: MemberId(1), boot: 1, counter: 1 };
    let command = Command::Put { key: b"k", value: b"v" }.encode().unwrap();
    sender
        .publish(vec![
            Commit::Apply {
                position: LogPosition { index: 2, term: 1 },
                payload: Payload::one(request, command),
                replies: vec![Some(reply)],
            },
            Commit::Barrier { replies: vec![read_reply] },
        ])
        .unwrap();
    assert_eq!(read.await.unwrap(), Ok(()));
    assert_eq!(view.state().expect_loaded().get(b"k").unwrap().value, "v");
    assert_eq!(
        response.await.unwrap(),
        Ok(Applied { position: LogPosition { index: 2, term: 1 }, output: written(2) })
    );
    drop(sender);
    task.await.unwrap().unwrap();
}

#[tokio::test]
async fn long_backlog_is_applied_without_gap() {
    let store = Applier::new(Store::initial(1));
    let view = store.view();
    let (sender, receiver) = commit_channel();
    sender.publish((2..5000).map(|index| put(index, &index.to_be_bytes(), b"v")).collect()).unwrap();
    drop(sender);
    store.run(receiver).await.unwrap();
    assert_eq!((view.state().summary().applied, view.state().expect_loaded().len()), (4999, 4998));
}

/// One of the clients does not wait for its result.
#[tokio::test]
async fn each_write_of_entry_gets_its_own_result() {
    let store = Applier::new(Store::initial(1));
    let (mut replies, mut results) = (Vec::new(), Vec::new());
    let mut writes = Vec::new();
    for counter in 1..=5 {
        let request = RequestId { node: MemberId(1), boot: 1, counter };
        writes.push((request, Command::Put { key: b"k", value: b"v" }.encode().unwrap()));
        let (reply, result) = oneshot::channel();
        replies.push((counter != 3).then_some(reply));
        results.push(result);
    }
    let payload = Payload::pack(Default::default(), &writes).remove(0);
    store.apply([Commit::Apply { position: LogPosition { index: 2, term: 1 }, payload, replies }]).unwrap();
    for (nth, result) in (0..).zip(results) {
        let revision = 2 + nth;
        let expected = Applied { position: LogPosition { index: 2, term: 1 }, output: written(revision) };
        assert_eq!(result.await.ok(), (nth != 2).then_some(Ok(expected)));
    }
}

/// Older members could not apply it, and would stop.
#[test]
fn leader_rejects_unknown_command() {
    let put = Command::Put { key: b"k", value: b"v" }.encode().unwrap();
    assert_eq!(Store::format(&put), Some(13));
    assert_eq!(Store::format(&[16, 0]), None);
}

/// Later writes do not change the snapshot, and another store continues from it.
#[tokio::test]
async fn snapshot_has_state_at_its_log_position() {
    let (reply, snapshot) = oneshot::channel();
    let original = Applier::new(Store::initial(1));
    let view = original.view();
    let (sender, receiver) = commit_channel();
    sender.publish(vec![put(2, b"a", b"1"), Commit::Snapshot { reply }, put(3, b"a", b"2")]).unwrap();
    drop(sender);
    original.run(receiver).await.unwrap();
    let mut data = Vec::new();
    snapshot.await.unwrap()(&mut data).unwrap();
    let copy = Applier::new(Store::initial(1));
    copy.restore(2, &mut &data[..]).unwrap();
    assert_eq!(copy.view().state().expect_loaded().get(b"a").unwrap().value, "1");

    let copy = Applier::new(Store::initial(1));
    let (copy_view, (sender, receiver)) = (copy.view(), commit_channel());
    let (read_reply, read) = oneshot::channel();
    let restore = Commit::Restore { index: 2, cluster_id: None, data: Box::new(std::io::Cursor::new(data)) };
    sender
        .publish(vec![Commit::Skip { position: LogPosition { index: 2, term: 9 } }, restore, put(3, b"a", b"2")])
        .unwrap();
    sender.publish(vec![Commit::Barrier { replies: vec![read_reply] }]).unwrap();
    drop(sender);
    copy.run(receiver).await.unwrap();
    assert_eq!(read.await.unwrap(), Ok(()));
    assert_eq!(copy_view.state().expect_loaded(), view.state().expect_loaded());
}

/// A file that ends too early changes nothing.
#[tokio::test]
async fn state_is_restored_from_snapshot_file() {
    use raftkv_wal::snapshot::{Meta, Snapshots};
    use raftkv_wal::testing::MemoryDisk;

    let (reply, snapshot) = oneshot::channel();
    let original = Applier::new(Store::initial(1));
    let (view, (sender, receiver)) = (original.view(), commit_channel());
    sender.publish(vec![put(2, &[0, 255], &vec![7; 700_000]), Commit::Snapshot { reply }]).unwrap();
    drop(sender);
    original.run(receiver).await.unwrap();
    let disk = MemoryDisk::new();
    let snapshots = Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap();
    let meta = Meta { index: 2, term: 1, voters: vec![MemberId(1)], ..Meta::default() };
    snapshots.write(&meta, snapshot.await.unwrap()).unwrap();

    for whole in [true, false] {
        let copy = Applier::new(Store::initial(1));
        let (copy_view, (sender, receiver)) = (copy.view(), commit_channel());
        let mut changes = copy_view.changes();
        let (_, data) = snapshots.read(LogPosition { index: 2, term: 1 }).unwrap();
        sender.publish(vec![Commit::Restore { index: 2, cluster_id: None, data: Box::new(data) }]).unwrap();
        drop(sender);
        let outcome = copy.run(receiver).await.map_err(|error| error.to_string());
        if whole {
            assert!(changes.changed().await.is_ok(), "watchers are notified of the new state");
            assert_eq!((outcome, copy_view.state().expect_loaded()), (Ok(()), view.state().expect_loaded()));
            let path = std::path::Path::new("/data/snap/0000000000000001-0000000000000002.snap");
            let mut bytes = disk.content(path).unwrap();
            // The end block.
            bytes.truncate(bytes.len() - 20);
            disk.set_content(path, bytes);
        } else {
            assert!(outcome.unwrap_err().contains("is corrupt at byte"));
            assert_eq!(copy_view.state().summary().applied, 1);
        }
    }
}

#[tokio::test]
async fn invalid_snapshot_stops_store() {
    // The log writes its own part before that of the store: no requests.
    let mut data = vec![0; 8];
    write_snapshot(&State::bootstrapped(5), &mut data).unwrap();
    for (index, cut, why) in [
        (5, 1, "cannot load the snapshot at entry 5: the snapshot data is corrupt"),
        (6, 0, "log index 5, but index 6 was expected"),
    ] {
        let store = Applier::new(Store::initial(1));
        let (view, (sender, receiver)) = (store.view(), commit_channel());
        let data = Box::new(std::io::Cursor::new(data[..data.len() - cut].to_vec()));
        sender.publish(vec![Commit::Restore { index, cluster_id: None, data }]).unwrap();
        let error = store.run(receiver).await.unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
        assert!(view.state().loaded().is_err(), "no reader sees a part of the snapshot");
    }
}
