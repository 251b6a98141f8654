//! Applies commits to the state machine, and shares its state with readers.
//!
//! The applier takes the state's write lock once for a *slice* of commits, and responds to their
//! clients after it has released the lock. A *slow* commit would block readers for too long. The
//! applier applies it to a copy of the state on another thread, and then swaps the copy in.

use std::convert::Infallible;
use std::io::{Read, Write};
use std::iter::{self, Peekable};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use parking_lot::Mutex;
use raftkv_base::rare_paths::{Threshold, count_reached};
use raftkv_base::{Preemptible, blocking};
use raftkv_channels as channel;
use raftkv_channels::cells::Cells;
use raftkv_channels::state_checks::PULSE_INTERVAL;
use raftkv_channels::{Applied, Commit, CommitReceiver, Payload, ReadReply, WriteReply, WriteSnapshot};
use raftkv_cluster::ClusterId;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::seen::SeenRequests;
use crate::state_machine::{Entry, Error, StateMachine, apply_entry, check_consumed, restore_state};

/// A slice ends with the entry at which it reaches this many writes.
const SLICE_WRITES: Threshold = Threshold { normal: 512, tiny: 2 };

/// A read-only handle on the state. Clones are cheap.
pub type View<S> = Arc<SharedState<S>>;

/// What the applier shares with the readers of the state.
#[derive(Debug)]
pub struct SharedState<S> {
    state: Preemptible<RwLock<S>>,
    /// Whether the state has freed its memory, because a snapshot is about to replace it. It
    /// changes only under the write lock.
    is_unloaded: AtomicBool,
    cluster_id: OnceLock<ClusterId>,
    is_joining: AtomicBool,
    changes: watch::Receiver<()>,
    pub(crate) cells: Cells,
}

impl<S> SharedState<S> {
    /// Returns the state as of the last batch applied. Hold it briefly: writes wait meanwhile.
    pub fn state(&self) -> RwLockReadGuard<'_, S> {
        // A poisoned lock means that `apply` panicked, which ends the process. Until then, readers
        // see whole commands.
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Like [`SharedState::state`], but returns `None` after [`StateMachine::unload`].
    pub(crate) fn loaded_state(&self) -> Option<RwLockReadGuard<'_, S>> {
        let state = self.state();
        if self.is_unloaded.load(Ordering::Relaxed) { None } else { Some(state) }
    }

    /// Returns the cluster ID, which is committed before the first write.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id.get().copied()
    }

    /// Whether the state is still older than the entry that added this member.
    pub fn is_joining(&self) -> bool {
        self.is_joining.load(Ordering::Acquire)
    }

    /// Returns a receiver that sees a change after each batch that was applied.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }

    pub(crate) fn state_mut(&self) -> RwLockWriteGuard<'_, S> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a loop that applies commits. The pulse shares its task, so that it also stops if only
    /// this task's thread is stuck.
    pub(crate) async fn with_pulse<T>(self: Arc<Self>, applying: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            never = self.pulse() => match never {},
            outcome = applying => outcome,
        }
    }

    /// Shows the node that the state is readable, and that this runtime still polls its timers. One
    /// stuck thread can stop all timers and sockets, while the other threads still apply entries.
    async fn pulse(&self) -> Infallible {
        loop {
            sleep(PULSE_INTERVAL).await;
            drop(self.state());
            self.cells.to_node.checks.pulses.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Replaces the state, and returns the old one.
    fn replace(&self, new: S) -> S {
        let mut state = self.state_mut();
        self.is_unloaded.store(false, Ordering::Relaxed);
        std::mem::replace(&mut state, new)
    }
}

/// Why commits cannot be applied any more.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ApplyStopped {
    #[error("cannot apply log entry {index}: {source}")]
    Apply { index: u64, source: Error },
    #[error("cannot load the snapshot at entry {index}: {source}")]
    Restore { index: u64, source: Error },
}

/// The only writer of the state.
#[derive(Debug)]
pub struct Applier<S> {
    view: View<S>,
    /// The request IDs of the applied writes, to detect duplicates.
    seen: Mutex<SeenRequests>,
    changed: Preemptible<watch::Sender<()>>,
}

impl<S: StateMachine> Applier<S> {
    pub fn new(state: S) -> Self {
        let (changed, changes) = watch::channel(());
        let cells = Cells::default();
        // The term of the last entry is unknown here. 0 counts as that of a former leader.
        cells.clock.on_applied(0, state.last_entry_time());
        let state = Preemptible::new(RwLock::new(state));
        let is_joining = AtomicBool::new(false);
        let cluster_id = OnceLock::new();
        let view = Arc::new(SharedState {
            state,
            is_unloaded: AtomicBool::new(false),
            cluster_id,
            is_joining,
            changes,
            cells,
        });
        Applier { view, seen: Mutex::default(), changed: Preemptible::new(changed) }
    }

    pub fn view(&self) -> View<S> {
        self.view.clone()
    }

    /// Returns the state. No [`View`] of it may exist.
    pub(super) fn into_state(self) -> S {
        let view = Arc::into_inner(self.view).expect("the state has no readers");
        view.state.into_inner().into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the cluster ID. Later calls have no effect.
    pub fn identify(&self, cluster_id: ClusterId) {
        self.view.cluster_id.get_or_init(|| cluster_id);
    }

    /// Sets whether the state is older than the entry that added this member.
    pub(super) fn set_joining(&self, is_joining: bool) {
        self.view.is_joining.store(is_joining, Ordering::Release);
    }

    /// Applies commits until the node ends.
    pub async fn run(self, commit_channel: CommitReceiver<S::Output>) -> Result<(), ApplyStopped> {
        self.view().with_pulse(self.apply_commits(commit_channel)).await
    }

    async fn apply_commits(self, mut commit_channel: CommitReceiver<S::Output>) -> Result<(), ApplyStopped> {
        let applier = Arc::new(self);
        let mut batch = Vec::new();
        while commit_channel.receive(&mut batch).await {
            let mut commits = batch.drain(..).peekable();
            while let Some(next) = commits.next() {
                if let Commit::Restore { index, cluster_id, mut data } = next {
                    applier.unload().await;
                    let restoring = applier.clone();
                    blocking::run(move || restoring.restore(index, &mut data)).await?;
                    if let Some(cluster_id) = cluster_id {
                        applier.identify(cluster_id);
                    }
                } else {
                    let slice = next_slice(next, &mut commits);
                    if let Some(slow) = applier.apply_fast(slice)? {
                        let applier = applier.clone();
                        blocking::run(move || applier.apply_slow(slow)).await?;
                    }
                }
                // A long backlog comes in one batch. Readers and other tasks get their turn between
                // slices.
                if commits.peek().is_some() {
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(())
    }

    /// Lets the state free its memory before a restore.
    pub(crate) fn unload(&self) -> impl Future<Output = ()> {
        let mut state = self.view.state_mut();
        self.view.is_unloaded.store(true, Ordering::Relaxed);
        state.unload()
    }

    /// Replaces the state with a snapshot. Readers see the new state only after the whole snapshot
    /// is read. This blocks on the disk.
    pub fn restore(&self, index: u64, data: &mut dyn Read) -> Result<(), ApplyStopped> {
        let failed = |source| ApplyStopped::Restore { index, source };
        let seen = SeenRequests::read(data).map_err(|error| failed(error.into()))?;
        let mut state: S = restore_state(index, data).map_err(failed)?;
        *self.seen.lock() = seen;
        state.on_replace(&self.view.state());
        self.view.cells.clock.on_applied(0, state.last_entry_time());
        self.record(index, &state);
        // The old state is freed after the lock is released. That takes long for a million keys.
        let old = self.view.replace(state);
        self.changed.send_replace(());
        drop(old);
        Ok(())
    }

    /// Checks that a received snapshot can be restored. This must happen before raft accepts the
    /// snapshot, because a later failure would stop the member.
    pub(super) fn check_snapshot(index: u64, data: &mut dyn Read) -> Result<(), String> {
        SeenRequests::read(data).map_err(|error| error.to_string())?;
        S::check_snapshot(index, data).and_then(|()| check_consumed(data)).map_err(|error| error.to_string())
    }

    /// Applies commits, none of which may be a [`Commit::Restore`].
    pub fn apply(&self, commits: impl IntoIterator<Item = Commit<S::Output>>) -> Result<(), ApplyStopped> {
        let mut commits = commits.into_iter();
        while let Some(slow) = self.apply_fast(&mut commits)? {
            self.apply_slow(slow)?;
        }
        Ok(())
    }

    /// Applies commits under one lock, and returns the first slow one unapplied.
    fn apply_fast(
        &self,
        slice: impl IntoIterator<Item = Commit<S::Output>>,
    ) -> Result<Option<SlowCommit<S>>, ApplyStopped> {
        let mut responses = Vec::new();
        let mut slow = None;
        let mut state = self.view.state_mut();
        let mut seen = self.seen.lock();
        for commit in slice {
            slow = self.apply_one(&mut state, &mut seen, commit, &mut responses, S::copy_for)?;
            if slow.is_some() {
                break;
            }
        }
        drop(state);
        drop(seen);
        self.notify(responses);
        Ok(slow)
    }

    /// Applies a commit to a copy of the state, which then replaces the state. Readers see the old
    /// state until then.
    fn apply_slow(&self, SlowCommit { mut copy, commit }: SlowCommit<S>) -> Result<(), ApplyStopped> {
        let mut responses = Vec::new();
        // This is already the copy, so the closure never asks for another one.
        self.apply_one(&mut copy, &mut self.seen.lock(), commit, &mut responses, |_, _, _| None)?;
        let old = self.view.replace(*copy);
        self.notify(responses);
        // Neither readers nor clients wait while the old state is freed.
        drop(old);
        Ok(())
    }

    /// Applies a commit, unless `copy_for` finds that it is slow and returns a copy of the state.
    /// The commit is then returned unapplied, with that copy.
    fn apply_one(
        &self,
        state: &mut S,
        seen: &mut SeenRequests,
        commit: Commit<S::Output>,
        responses: &mut Vec<PendingResponse<S::Output>>,
        copy_for: fn(&S, &Entry<'_>, &[S::Command<'_>]) -> Option<S>,
    ) -> Result<Option<SlowCommit<S>>, ApplyStopped> {
        // The state machine also sees the position of an entry without commands.
        let mut skip = |position| apply_entry(state, &Entry { position, payload: &Payload::none() }, Vec::new(), drop);
        let applied = commit.index();
        match commit {
            Commit::Skip { position } => skip(position),
            Commit::Identify { position, cluster_id } => {
                skip(position);
                self.identify(cluster_id);
            }
            Commit::Joined => self.set_joining(false),
            Commit::Barrier { replies } => responses.push(PendingResponse::Reads(replies)),
            Commit::Apply { position, payload, mut replies } => {
                let entry = Entry { position, payload: &payload };
                let mut commands =
                    entry.decode::<S>().map_err(|source| ApplyStopped::Apply { index: position.index, source })?;
                if let Some(copy) = copy_for(state, &entry, &commands) {
                    count_reached("apply: a slow entry uses a copy of the state");
                    drop(commands);
                    return Ok(Some(SlowCommit {
                        copy: Box::new(copy),
                        commit: Commit::Apply { position, payload, replies },
                    }));
                }
                remove_duplicates(seen, &payload, &mut commands, &mut replies);

                let mut replies = replies.into_iter();
                apply_entry(state, &entry, commands, |output| {
                    // Outputs that no client waits for must not accumulate until the slice ends.
                    if let Some(Some(reply)) = replies.next()
                        && !reply.is_closed()
                    {
                        responses.push(PendingResponse::Write(reply, Applied { position, output }));
                    }
                });
                self.view.cells.clock.on_applied(position.term, state.last_entry_time());
            }
            Commit::Snapshot { reply } => {
                let seen = seen.clone();
                let write_state = self.view.cells.to_node.checks.clone().observe(state.snapshot());
                let write = move |out: &mut dyn Write| {
                    seen.write(out)?;
                    write_state(out)
                };
                responses.push(PendingResponse::Snapshot(reply, Box::new(write)));
            }
            Commit::Restore { index, .. } => unreachable!("the restore at {index} cannot be part of a slice"),
        }
        if let Some(index) = applied {
            self.record(index, state);
        }
        Ok(None)
    }

    /// Tells the node the hash and the size of the state after an entry or a snapshot.
    fn record(&self, index: u64, state: &S) {
        self.view.cells.to_node.checks.record(index, state.state_hash());
        self.view.cells.to_node.usage.state_bytes.store(state.size_bytes(), Ordering::Relaxed);
        self.view.cells.to_node.usage.history_bytes.store(state.history_bytes(), Ordering::Relaxed);
    }

    /// Notifies watchers and clients. Call it after releasing the lock, when the writes are
    /// visible.
    fn notify(&self, responses: Vec<PendingResponse<S::Output>>) {
        self.changed.send_replace(());
        for response in responses {
            response.send();
        }
    }
}

/// A slow commit, and the copy of the state that it will change.
struct SlowCommit<S: StateMachine> {
    /// The copy is boxed because a state can be large, and every applied entry returns an
    /// `Option` of this type.
    copy: Box<S>,
    commit: Commit<S::Output>,
}

/// Returns `first` and the commits after it, up to [`SLICE_WRITES`] or the next restore. The
/// iterator is lazy: commits that the caller does not consume stay in `rest`.
fn next_slice<A>(
    first: Commit<A>,
    rest: &mut Peekable<impl Iterator<Item = Commit<A>>>,
) -> impl Iterator<Item = Commit<A>> {
    let mut writes = count(&first);
    let following = iter::from_fn(move || {
        if writes >= SLICE_WRITES.get() {
            return None;
        }
        let commit = rest.next_if(|commit| !matches!(commit, Commit::Restore { .. }))?;
        writes += count(&commit);
        Some(commit)
    });
    iter::once(first).chain(following)
}

/// Adds the writes of an entry to `seen`, and removes the command and the reply of each duplicate.
fn remove_duplicates<C, A>(
    seen: &mut SeenRequests,
    payload: &Payload,
    commands: &mut Vec<C>,
    replies: &mut Vec<Option<WriteReply<A>>>,
) {
    let mut duplicates = Vec::new();
    for (offset, (request, _)) in payload.iter().enumerate() {
        let is_new = seen.insert(request);
        if !is_new {
            duplicates.push(offset);
        }
    }

    // Remove from the back, so that the remaining offsets stay valid.
    for offset in duplicates.into_iter().rev() {
        count_reached("apply: a duplicate write is skipped");
        commands.remove(offset);
        // Dropping a responder reports an unknown outcome. That is correct for a duplicate: the
        // first copy may have arrived in a snapshot, which holds no results.
        if offset < replies.len() {
            replies.remove(offset);
        }
    }
}

/// Counts the writes of a commit. Any other kind counts as one.
fn count<A>(commit: &Commit<A>) -> usize {
    match commit {
        Commit::Apply { payload, .. } => payload.count(),
        Commit::Skip { .. }
        | Commit::Identify { .. }
        | Commit::Joined
        | Commit::Barrier { .. }
        | Commit::Snapshot { .. }
        | Commit::Restore { .. } => 1,
    }
}

/// A response that is sent once the lock is released.
enum PendingResponse<A> {
    Write(WriteReply<A>, Applied<A>),
    Reads(Vec<ReadReply>),
    Snapshot(oneshot::Sender<WriteSnapshot>, WriteSnapshot),
}

impl<A> PendingResponse<A> {
    fn send(self) {
        match self {
            PendingResponse::Write(reply, applied) => channel::respond(reply, Ok(applied)),
            PendingResponse::Reads(replies) => {
                for reply in replies {
                    channel::respond(reply, Ok(()));
                }
            }
            PendingResponse::Snapshot(reply, write) => channel::respond(reply, write),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::OnceLock;
    use std::task::{Context, Waker};

    use bytes::Bytes;
    use raftkv_channels::RequestId;
    use raftkv_channels::clock::Timestamp;
    use raftkv_cluster::{LogPosition, MemberId};
    use raftkv_interleavings::{block_on, explore, spawn};

    use super::*;

    /// A state that checks, while it is changed or freed, that readers need not wait.
    #[derive(Default, Clone)]
    struct Large {
        view: OnceLock<View<Large>>,
        commands: usize,
        applied: u64,
    }

    impl Large {
        fn check_readers(&self) {
            assert!(self.view.get().is_none_or(|view| view.state.try_read().is_ok()), "readers wait");
        }
    }

    impl Drop for Large {
        fn drop(&mut self) {
            self.check_readers();
        }
    }

    impl StateMachine for Large {
        type Command<'a> = &'a str;
        type Output = ();

        fn initial(_: u64) -> Self {
            Large::default()
        }

        fn decode(bytes: &[u8]) -> Result<&str, Error> {
            Ok(str::from_utf8(bytes)?)
        }

        fn copy_for(&self, _: &Entry<'_>, commands: &[&str]) -> Option<Self> {
            (commands == ["long"]).then(|| self.clone())
        }

        fn apply(&mut self, position: LogPosition, command: &str, _: Timestamp) {
            if command == "long" {
                self.check_readers();
            }
            self.applied = position.index;
            self.commands += 1;
        }

        fn snapshot(&self) -> WriteSnapshot {
            Box::new(|_| Ok(()))
        }

        fn restore(_: u64, _: &mut dyn Read) -> Result<Self, Error> {
            Ok(Large::default())
        }
    }

    #[tokio::test]
    async fn undecodable_entry_is_not_partly_applied() {
        let applier = Applier::new(Large::default());
        let write = |counter, command| (RequestId { node: MemberId(1), boot: 1, counter }, Bytes::from_static(command));
        let payload = Payload::pack(Default::default(), &[write(1, b"x"), write(2, b"\xff"), write(3, b"x")]).remove(0);
        let (replies, responses): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let replies = replies.into_iter().map(Some).collect();
        let stopped = applier
            .apply([Commit::Apply { position: LogPosition { index: 2, term: 1 }, payload, replies }])
            .unwrap_err();
        assert!(stopped.to_string().starts_with("cannot apply log entry 2: invalid utf-8"), "{stopped}");
        assert_eq!(applier.view.state().commands, 0);
        for response in responses {
            assert!(response.await.is_err(), "the outcome is unknown");
        }
    }

    /// A client that has its response can read its write and all earlier ones.
    #[tokio::test]
    async fn readers_do_not_wait_for_long_write() {
        let applier = Applier::new(Large::default());
        let view = applier.view();
        assert!(view.state().view.set(applier.view()).is_ok());
        let (sender, receiver) = channel::commit_channel();
        let mut responses = Vec::new();
        let mut commits = Vec::new();
        for (index, command) in (2..).zip(["short", "long", "long", "short"]) {
            let (reply, response) = oneshot::channel();
            let payload = Payload::one(RequestId { node: MemberId(1), boot: 1, counter: index }, command.into());
            commits.push(Commit::Apply {
                position: LogPosition { index, term: 1 },
                payload,
                replies: vec![Some(reply)],
            });
            responses.push((index, response));
        }
        sender.publish(commits).unwrap();
        let running = tokio::spawn(applier.run(receiver));
        for (index, response) in responses {
            assert_eq!(response.await.unwrap(), Ok(Applied { position: LogPosition { index, term: 1 }, output: () }));
            assert!(view.state().applied >= index);
        }
        drop(sender);
        running.await.unwrap().unwrap();
    }

    /// The snapshot data of an empty state and a log without writes.
    const NONE_SEEN: &[u8] = &[0; 8];

    #[test]
    fn partly_read_snapshot_is_rejected() {
        let error = Applier::new(Large::default()).restore(5, &mut &[NONE_SEEN, b"more"].concat()[..]).unwrap_err();
        assert!(error.to_string().contains("to its end"), "{error}");
    }

    /// A follower missed the leader's acknowledgement and retried a write. The state comes from the
    /// log or from a snapshot.
    #[tokio::test]
    async fn duplicate_write_is_applied_once() {
        let first = Applier::new(Large::default());
        let write = |counter| (RequestId { node: MemberId(1), boot: 1, counter }, Bytes::from_static(b"x"));
        let entry = |index, writes: &[_], replies| Commit::Apply {
            position: LogPosition { index, term: 1 },
            payload: Payload::pack(Default::default(), writes).remove(0),
            replies,
        };
        let (reply, snapshot) = oneshot::channel();
        first.apply([entry(2, &[write(1)], vec![None]), Commit::Snapshot { reply }]).unwrap();
        let mut data = Vec::new();
        snapshot.await.unwrap()(&mut data).unwrap();
        let second = Applier::new(Large::default());
        second.restore(2, &mut &data[..]).unwrap();
        for applier in [first, second] {
            let (replies, responses): (Vec<_>, Vec<_>) = (0..2).map(|_| oneshot::channel()).unzip();
            let replies = replies.into_iter().map(Some).collect();
            let before = applier.view.state().commands;
            applier.apply([entry(3, &[write(1), write(2)], replies)]).unwrap();
            assert_eq!(applier.view.state().commands, before + 1);
            let responses: [_; 2] = responses.try_into().unwrap();
            let [duplicate, new] = responses;
            assert!(duplicate.await.is_err(), "the outcome is unknown");
            assert_eq!(new.await.unwrap(), Ok(Applied { position: LogPosition { index: 3, term: 1 }, output: () }));
        }
    }

    #[test]
    fn readers_do_not_wait_until_old_state_is_freed() {
        let applier = Applier::new(Large::default());
        let view = applier.view();
        assert!(view.state().view.set(applier.view()).is_ok());
        applier.restore(5, &mut &NONE_SEEN[..]).unwrap();
        assert!(view.state().view.get().is_none(), "the new state");
    }

    #[test]
    fn view_learns_cluster_id_and_end_of_joining() {
        let applier = Applier::new(Large::default());
        let view = applier.view();
        applier.set_joining(true);
        assert_eq!((view.cluster_id(), view.is_joining()), (None, true));
        let cluster_id = ClusterId::new(7).unwrap();
        applier
            .apply([Commit::Identify { position: LogPosition { index: 2, term: 1 }, cluster_id }, Commit::Joined])
            .unwrap();
        assert_eq!((view.cluster_id(), view.is_joining()), (Some(cluster_id), false));
        assert!(view.changes().has_changed().unwrap());
    }

    #[tokio::test]
    async fn backlog_is_applied_in_slices() {
        let applier = Applier::new(Large::default());
        let view = applier.view();
        let slice = SLICE_WRITES.get();
        let write = |counter| (RequestId { node: MemberId(1), boot: 1, counter }, Bytes::from_static(b"x"));
        let (sender, receiver) = channel::commit_channel();
        // Two writes per entry: two slices and one more entry.
        for index in (2..).take(slice + 1) {
            let payload = Payload::pack(Default::default(), &[write(2 * index), write(2 * index + 1)]).remove(0);
            sender
                .publish(vec![Commit::Apply { position: LogPosition { index, term: 1 }, payload, replies: Vec::new() }])
                .unwrap();
        }
        let mut running = pin!(applier.run(receiver));
        for expected in [slice, 2 * slice, 2 * slice + 2] {
            assert!(running.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            assert_eq!(view.state().commands, expected);
        }
    }

    /// Returns an entry with `len` writes, for which no client waits.
    fn replayed(index: u64, len: usize) -> Commit<()> {
        let write = |counter| (RequestId { node: MemberId(1), boot: index, counter }, Bytes::from_static(b"x"));
        let writes: Vec<_> = (1..=len as u64).map(write).collect();
        let payload = Payload::pack(Default::default(), &writes).remove(0);
        Commit::Apply { position: LogPosition { index, term: 1 }, payload, replies: Vec::new() }
    }

    #[test]
    fn duplicate_without_client_is_skipped() {
        let applier = Applier::new(Large::default());
        applier.apply([replayed(2, 2), replayed(2, 3)]).unwrap();
        assert_eq!(applier.into_state().commands, 3);
    }

    #[tokio::test]
    async fn snapshot_in_backlog_replaces_earlier_writes() {
        let applier = Applier::new(Large::default());
        let view = applier.view();
        let (sender, receiver) = channel::commit_channel();
        let restore = Commit::Restore { index: 5, cluster_id: ClusterId::new(7), data: Box::new(NONE_SEEN) };
        sender.publish(vec![replayed(2, 1), restore, replayed(6, 2)]).unwrap();
        drop(sender);
        applier.run(receiver).await.unwrap();
        assert_eq!(view.state().commands, 2);
        assert_eq!(view.cluster_id(), ClusterId::new(7));
    }

    /// A state whose outputs are references to it.
    struct Referenced(Arc<()>);

    impl StateMachine for Referenced {
        type Command<'a> = ();
        type Output = Arc<()>;

        fn initial(_: u64) -> Self {
            Referenced(Arc::default())
        }

        fn decode(_: &[u8]) -> Result<(), Error> {
            Ok(())
        }

        fn apply(&mut self, _: LogPosition, (): (), _: Timestamp) -> Arc<()> {
            assert_eq!(Arc::strong_count(&self.0), 1, "an earlier output is still in memory");
            self.0.clone()
        }

        fn snapshot(&self) -> WriteSnapshot {
            Box::new(|_| Ok(()))
        }

        fn restore(index: u64, _: &mut dyn Read) -> Result<Self, Error> {
            Ok(Self::initial(index))
        }
    }

    #[test]
    fn output_without_a_client_is_dropped_at_once() {
        let (disconnected, _) = oneshot::channel();
        let commits = [(2, None), (3, Some(disconnected)), (4, None)].map(|(index, reply)| {
            let payload =
                Payload::one(RequestId { node: MemberId(1), boot: 1, counter: index }, Bytes::from_static(b"x"));
            Commit::Apply { position: LogPosition { index, term: 1 }, payload, replies: vec![reply] }
        });
        Applier::new(Referenced::initial(1)).apply(commits).unwrap();
    }

    /// Waits for a change of the number of commands, which `change` causes on another thread.
    fn race_with_reader(change: impl Fn(&Applier<Large>) + Copy + Send + Sync + 'static) {
        explore(move || {
            let applier = Arc::new(Applier::new(Large { view: OnceLock::new(), commands: 7, applied: 1 }));
            let mut changes = applier.view.changes();
            let changing = applier.clone();
            spawn(move || change(&changing));
            while applier.view.state().commands == 7 {
                block_on(changes.changed()).unwrap();
            }
        });
    }

    #[test]
    fn race_with_write_wakes_the_reader() {
        for command in ["short", "long"] {
            race_with_reader(move |applier| {
                let payload = Payload::one(RequestId { node: MemberId(1), boot: 1, counter: 1 }, command.into());
                let commit =
                    Commit::Apply { position: LogPosition { index: 2, term: 1 }, payload, replies: vec![None] };
                // As in `run`. `apply` would notify once more at its end.
                if let Some(slow) = applier.apply_fast([commit]).unwrap() {
                    applier.apply_slow(slow).unwrap();
                }
            });
        }
    }

    #[test]
    fn race_with_restore_wakes_the_reader() {
        race_with_reader(|applier| {
            let mut snapshot = Vec::new();
            SeenRequests::default().write(&mut snapshot).unwrap();
            applier.restore(2, &mut &snapshot[..]).unwrap();
        });
    }
}
