//! The store: the replicated state, and the commands that change it.
//!
//! ```text
//! state.rs      applies an entry       tree.rs       the map of all keys     deadlines.rs  what ends when
//! txn.rs        transactions           key.rs        its keys                leases.rs     keys that expire
//! range.rs      ranges, the past       value.rs      its values              outcomes.rs   repeated requests
//! snapshot.rs   writes and reads it    history.rs    recent changes          answer.rs     what clients get
//! long.rs       finds long writes      readings.rs   how old changes are
//! ```

mod deadlines;
#[cfg(any(test, feature = "testing"))]
#[path = "../../testing/fuzzing.rs"]
pub mod fuzzing;
mod history;
mod key;
mod leases;
mod long;
mod outcomes;
mod range;
mod result;
mod revision_times;
mod snapshot;
mod state;
mod tree;
mod txn;
mod value;

use std::io::Read;

use raftkv_log::channel::{Space, WriteSnapshot};
use raftkv_log::state_machine::{self, Entry as LogEntry, StateMachine};

use crate::command::{Command, FORMAT};

pub use self::deadlines::Ends;
pub use self::history::{Change, Version};
pub use self::leases::Lease;
pub use self::outcomes::KEPT_MILLIS;
pub use self::result::{ApplyError, CommandResult, Done, Entry, OpResult, Page, TxnResult};
pub use self::snapshot::{InvalidSnapshot, read_corrupt, read_revision, read_snapshot, write_snapshot};
pub use self::state::State;
pub use self::value::{KeyValue, Revisions};

impl StateMachine for State {
    type Output = CommandResult;

    fn initial(index: u64) -> Self {
        State::bootstrapped(index)
    }

    const FORMAT: u32 = FORMAT as u32;

    fn format(command: &[u8]) -> Option<u32> {
        Command::format(command)
    }

    fn space(command: &[u8]) -> Space {
        Command::decode(command).map_or(Space::Takes, |command| command.space())
    }

    fn copy_for(&self, entry: &LogEntry<'_>) -> Option<Self> {
        self.takes_long(entry).then(|| self.clone())
    }

    fn apply(&mut self, entry: &LogEntry<'_>, answer: impl FnMut(CommandResult)) -> Result<(), state_machine::Error> {
        Ok(State::apply(self, entry, answer)?)
    }

    fn snapshot(&self) -> WriteSnapshot {
        let mut state = self.clone();
        Box::new(move |out| {
            state.shorten_history(usize::MAX);
            write_snapshot(&state, out)
        })
    }

    fn restore(index: u64, image: &mut dyn Read) -> Result<Self, state_machine::Error> {
        let state = read_snapshot(image)?;
        if state.applied() != index {
            return Err(format!("the image holds the state at {}", state.applied()).into());
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::oneshot;

    use super::*;
    use raftkv_log::channel::{Applied, Commit, RequestId, Writes, commits};
    use raftkv_log::replica::Applier;

    fn put(index: u64, key: &[u8], value: &[u8]) -> Commit<CommandResult> {
        let request = RequestId { node: 1, boot: 1, counter: index };
        let writes = Writes::one(request, Command::Put { key, value }.encode().unwrap());
        Commit::Apply { index, term: 1, writes, replies: vec![None] }
    }

    #[tokio::test]
    async fn write_is_answered_after_state_shows_it() {
        let store = Applier::new(State::bootstrapped(1));
        let view = store.view();
        let (sender, receiver) = commits();
        let task = tokio::spawn(store.run(receiver));
        let (reply, written) = oneshot::channel();
        let (read_reply, read) = oneshot::channel();
        let request = RequestId { node: 1, boot: 1, counter: 1 };
        let command = Command::Put { key: b"k", value: b"v" }.encode().unwrap();
        sender
            .publish(vec![
                Commit::Apply { index: 2, term: 1, writes: Writes::one(request, command), replies: vec![Some(reply)] },
                Commit::Barrier { replies: vec![read_reply] },
            ])
            .unwrap();
        assert_eq!(read.await.unwrap(), Ok(()));
        assert_eq!(view.state().get(b"k").unwrap().value, "v");
        assert_eq!(
            written.await.unwrap(),
            Ok(Applied { index: 2, term: 1, output: CommandResult { revision: 2, result: Ok(Done::Put) } })
        );
        drop(sender);
        task.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn long_backlog_is_applied_without_gap() {
        let store = Applier::new(State::bootstrapped(1));
        let view = store.view();
        let (sender, receiver) = commits();
        sender.publish((2..5000).map(|index| put(index, &index.to_be_bytes(), b"v")).collect()).unwrap();
        drop(sender);
        store.run(receiver).await.unwrap();
        assert_eq!((view.state().applied(), view.state().len()), (4999, 4998));
    }

    /// One of the clients does not wait for its answer.
    #[tokio::test]
    async fn each_write_of_entry_gets_its_own_answer() {
        let store = Applier::new(State::bootstrapped(1));
        let (mut replies, mut answers) = (Vec::new(), Vec::new());
        let mut writes = Vec::new();
        for counter in 1..=5 {
            let request = RequestId { node: 1, boot: 1, counter };
            writes.push((request, Command::Put { key: b"k", value: b"v" }.encode().unwrap()));
            let (reply, answer) = oneshot::channel();
            replies.push((counter != 3).then_some(reply));
            answers.push(answer);
        }
        let writes = Writes::pack(&writes).remove(0);
        store.apply([Commit::Apply { index: 2, term: 1, writes, replies }]).unwrap();
        for (nth, answer) in (0..).zip(answers) {
            let revision = 2 + nth;
            let expected = Applied { index: 2, term: 1, output: CommandResult { revision, result: Ok(Done::Put) } };
            assert_eq!(answer.await.ok(), (nth != 2).then_some(Ok(expected)));
        }
    }

    /// Older members could not apply it, and would stop.
    #[test]
    fn leader_refuses_unknown_command() {
        let put = Command::Put { key: b"k", value: b"v" }.encode().unwrap();
        assert_eq!(State::format(&put), Some(State::FORMAT));
        assert_eq!(State::format(&[2, 99, 0, 0, 0]), None);
    }

    /// Later writes do not change the image, and another store continues from it.
    #[tokio::test]
    async fn snapshot_has_state_at_its_place_in_log() {
        let (reply, snapshot) = oneshot::channel();
        let original = Applier::new(State::bootstrapped(1));
        let view = original.view();
        let (sender, receiver) = commits();
        sender.publish(vec![put(2, b"a", b"1"), Commit::Snapshot { reply }, put(3, b"a", b"2")]).unwrap();
        drop(sender);
        original.run(receiver).await.unwrap();
        let mut image = Vec::new();
        snapshot.await.unwrap()(&mut image).unwrap();
        let copy = Applier::new(State::bootstrapped(1));
        copy.restore(2, &mut &image[..]).unwrap();
        assert_eq!(copy.view().state().get(b"a").unwrap().value, "1");

        let copy = Applier::new(State::bootstrapped(1));
        let (copy_view, (sender, receiver)) = (copy.view(), commits());
        let (read_reply, read) = oneshot::channel();
        let restore = Commit::Restore { index: 2, cluster_id: None, image: Box::new(std::io::Cursor::new(image)) };
        sender.publish(vec![Commit::Skip { index: 2, term: 9 }, restore, put(3, b"a", b"2")]).unwrap();
        sender.publish(vec![Commit::Barrier { replies: vec![read_reply] }]).unwrap();
        drop(sender);
        copy.run(receiver).await.unwrap();
        assert_eq!(read.await.unwrap(), Ok(()));
        assert_eq!(*copy_view.state(), *view.state());
    }

    /// A file that ends too early changes nothing.
    #[tokio::test]
    async fn state_is_restored_from_snapshot_file() {
        use raftkv_log::wal::disk_memory::MemoryDisk;
        use raftkv_log::wal::snapshot::{Meta, Snapshots};

        let (reply, snapshot) = oneshot::channel();
        let original = Applier::new(State::bootstrapped(1));
        let (view, (sender, receiver)) = (original.view(), commits());
        sender.publish(vec![put(2, &[0, 255], &vec![7; 700_000]), Commit::Snapshot { reply }]).unwrap();
        drop(sender);
        original.run(receiver).await.unwrap();
        let disk = MemoryDisk::new();
        let snapshots = Snapshots::open(Arc::new(disk.clone()), "/data".as_ref()).unwrap();
        let meta = Meta { index: 2, term: 1, voters: vec![1], ..Meta::default() };
        snapshots.write(&meta, snapshot.await.unwrap()).unwrap();

        for whole in [true, false] {
            let copy = Applier::new(State::bootstrapped(1));
            let (copy_view, (sender, receiver)) = (copy.view(), commits());
            let mut changes = copy_view.changes();
            let (_, image) = snapshots.read(2, 1).unwrap();
            sender.publish(vec![Commit::Restore { index: 2, cluster_id: None, image: Box::new(image) }]).unwrap();
            drop(sender);
            let outcome = copy.run(receiver).await.map_err(|error| error.to_string());
            if whole {
                assert!(changes.changed().await.is_ok(), "watchers hear of the new state");
                assert_eq!((outcome, &*copy_view.state()), (Ok(()), &*view.state()));
                let path = std::path::Path::new("/data/snap/0000000000000001-0000000000000002.snap");
                let mut bytes = disk.content(path).unwrap();
                // The end block.
                bytes.truncate(bytes.len() - 20);
                disk.set_content(path, bytes);
            } else {
                assert!(outcome.unwrap_err().contains("is damaged at byte"));
                assert_eq!(copy_view.state().applied(), 1);
            }
        }
    }

    #[tokio::test]
    async fn unusable_image_stops_store() {
        // The log writes its own part before that of the store: no requests.
        let mut image = vec![0; 8];
        write_snapshot(&State::bootstrapped(5), &mut image).unwrap();
        for (index, cut, why) in
            [(5, 1, "restore the state at entry 5: the image of the state is damaged"), (6, 0, "at 5")]
        {
            let store = Applier::new(State::bootstrapped(1));
            let (view, (sender, receiver)) = (store.view(), commits());
            let image = Box::new(std::io::Cursor::new(image[..image.len() - cut].to_vec()));
            sender.publish(vec![Commit::Restore { index, cluster_id: None, image }]).unwrap();
            let error = store.run(receiver).await.unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
            assert_eq!(view.state().applied(), 1, "the old state stays");
        }
    }
}
