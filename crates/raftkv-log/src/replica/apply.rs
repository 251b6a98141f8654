//! Applies commits to the state machine, and shows its state to readers.

use std::io::{Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tokio::sync::{oneshot, watch};

use super::seen::SeenRequests;
use crate::blocking;
use crate::channel::{self, Applied, Commit, CommitReceiver, ReadReply, Responder, WriteSnapshot, Writes};
use crate::cluster::ClusterId;
use crate::state_machine::{Entry, Error, StateMachine};

/// Writes that are applied under one lock, not counting the last entry's.
const SLICE_WRITES: usize = 512;

/// A read-only handle on the state. Clones are cheap.
#[derive(Debug)]
pub struct View<S> {
    state: Arc<RwLock<S>>,
    cluster_id: Arc<OnceLock<ClusterId>>,
    changes: watch::Receiver<()>,
}

impl<S> Clone for View<S> {
    fn clone(&self) -> Self {
        View { state: self.state.clone(), cluster_id: self.cluster_id.clone(), changes: self.changes.clone() }
    }
}

impl<S> View<S> {
    /// Returns the state as of the last batch applied. Hold it briefly: writes wait meanwhile.
    pub fn state(&self) -> RwLockReadGuard<'_, S> {
        // A poisoned lock means that `apply` panicked, which ends the process. Until then, readers
        // see whole commands.
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the identity of the store, which comes before its first write.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id.get().copied()
    }

    /// Returns a receiver that sees a change after each batch that was applied.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, S> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why commits cannot be applied any more.
#[derive(Debug, thiserror::Error)]
pub enum Stopped {
    #[error("apply entry {index}: {source}")]
    Apply { index: u64, source: Error },
    #[error("restore the state at entry {index}: {source}")]
    Restore { index: u64, source: Error },
    #[error(
        "apply entry {index}: the state machine has given {answers} answers to {commands} commands. It must give one to \
         each command, in their order, or clients would get each other's answers"
    )]
    Answers { index: u64, answers: usize, commands: usize },
}

/// The only owner of the right to change the state.
#[derive(Debug)]
pub struct Applier<S> {
    view: View<S>,
    /// The writes that the state contains.
    seen: Mutex<SeenRequests>,
    changed: watch::Sender<()>,
}

impl<S: StateMachine> Applier<S> {
    pub fn new(state: S) -> Self {
        let (changed, changes) = watch::channel(());
        let view = View { state: Arc::new(RwLock::new(state)), cluster_id: Arc::default(), changes };
        Applier { view, seen: Mutex::default(), changed }
    }

    pub fn view(&self) -> View<S> {
        self.view.clone()
    }

    /// Names the store. Only the first name counts.
    pub fn identify(&self, cluster_id: ClusterId) {
        self.view.cluster_id.get_or_init(|| cluster_id);
    }

    /// Applies commits until the node ends.
    pub async fn run(self, mut commits: CommitReceiver<S::Output>) -> Result<(), Stopped> {
        let applier = Arc::new(self);
        let mut batch = Vec::new();
        while commits.receive(&mut batch).await {
            let mut commits = batch.drain(..).peekable();
            while let Some(next) = commits.next() {
                if let Commit::Restore { index, cluster_id, mut image } = next {
                    let restoring = applier.clone();
                    blocking::run(move || restoring.restore(index, &mut image)).await?;
                    cluster_id.into_iter().for_each(|cluster_id| applier.identify(cluster_id));
                } else {
                    let mut writes = count(&next);
                    let mut in_slice = |commit: &Commit<S::Output>| {
                        let fits = !matches!(commit, Commit::Restore { .. }) && writes < SLICE_WRITES;
                        writes += count(commit);
                        fits
                    };
                    let rest = std::iter::from_fn(|| commits.next_if(&mut in_slice));
                    if let Some(long) = applier.apply_short(std::iter::once(next).chain(rest))? {
                        let applier = applier.clone();
                        blocking::run(move || applier.apply_long(long)).await?;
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

    /// Replaces the state by that of a snapshot, once its whole image is read. Readers see the old
    /// state until then. This waits for the disk.
    pub fn restore(&self, index: u64, image: &mut dyn Read) -> Result<(), Stopped> {
        let restored = read_snapshot(index, image);
        let (seen, state) = restored.map_err(|source| Stopped::Restore { index, source })?;
        *self.seen() = seen;
        // The old state is freed after the lock is released. That takes long for a million keys.
        let old = std::mem::replace(&mut *self.view.state_mut(), state);
        self.changed.send_replace(());
        drop(old);
        Ok(())
    }

    fn seen(&self) -> MutexGuard<'_, SeenRequests> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies commits, none of which is a restoration.
    pub fn apply(&self, commits: impl IntoIterator<Item = Commit<S::Output>>) -> Result<(), Stopped> {
        let mut commits = commits.into_iter();
        while let Some(long) = self.apply_short(&mut commits)? {
            self.apply_long(long)?;
        }
        Ok(())
    }

    /// Applies commits under one lock, up to the first that takes long. Returns that one.
    fn apply_short(&self, slice: impl IntoIterator<Item = Commit<S::Output>>) -> Result<Option<Long<S>>, Stopped> {
        let (mut answers, mut long) = (Vec::new(), None);
        let (mut state, mut seen) = (self.view.state_mut(), self.seen());
        for commit in slice {
            if let Commit::Apply { index, term, writes, .. } = &commit
                && let Some(copy) = state.copy_for(&Entry::new(*index, *term, writes))
            {
                long = Some(Long { copy, commit });
                break;
            }
            self.apply_one(&mut state, &mut seen, commit, &mut answers)?;
        }
        drop((state, seen));
        self.show(answers);
        Ok(long)
    }

    /// Applies a commit to a copy of the state, which then replaces the state. Readers see the old
    /// state until then.
    fn apply_long(&self, Long { mut copy, commit }: Long<S>) -> Result<(), Stopped> {
        let mut answers = Vec::new();
        self.apply_one(&mut copy, &mut self.seen(), commit, &mut answers)?;
        let old = std::mem::replace(&mut *self.view.state_mut(), copy);
        self.show(answers);
        // Neither readers nor clients wait while it is freed.
        drop(old);
        Ok(())
    }

    fn apply_one(
        &self,
        state: &mut S,
        seen: &mut SeenRequests,
        commit: Commit<S::Output>,
        answers: &mut Vec<Answer<S::Output>>,
    ) -> Result<(), Stopped> {
        let failed = |index| move |source| Stopped::Apply { index, source };
        match commit {
            Commit::Skip { index, term } => {
                state.apply(&Entry::new(index, term, &Writes::none()), |_| {}).map_err(failed(index))?;
            }
            Commit::Identify { index, term, cluster_id } => {
                state.apply(&Entry::new(index, term, &Writes::none()), |_| {}).map_err(failed(index))?;
                self.identify(cluster_id);
            }
            Commit::Barrier { replies } => answers.push(Answer::Reads(replies)),
            Commit::Apply { index, term, writes, replies } => {
                let places = writes.iter().enumerate().filter(|(_, (request, _))| !seen.mark(*request));
                let repeats: Vec<usize> = places.map(|(place, _)| place).collect();
                // A client whose reply is dropped hears that the outcome is unknown. That is right for
                // a repeat: the first copy may have come with a snapshot, which has no answers.
                let replies = replies.into_iter().enumerate().filter(|(place, _)| !repeats.contains(place));
                let (mut replies, mut count) = (replies.map(|(_, reply)| reply), 0);
                let answer = |answer| {
                    count += 1;
                    if let Some(reply) = replies.next().flatten() {
                        answers.push(Answer::Write(reply, Applied { index, term, output: answer }));
                    }
                };
                state.apply(&Entry::new(index, term, &writes).without(&repeats), answer).map_err(failed(index))?;
                let commands = writes.count() - repeats.len();
                // Returning drops the answers, too.
                if count != commands {
                    return Err(Stopped::Answers { index, answers: count, commands });
                }
            }
            Commit::Snapshot { reply } => {
                let (seen, write_state) = (seen.clone(), state.snapshot());
                let image = move |out: &mut dyn Write| seen.write(out).and_then(|()| write_state(out));
                answers.push(Answer::Snapshot(reply, Box::new(image)));
            }
            Commit::Restore { index, .. } => unreachable!("the restoration at {index} is no part of a slice"),
        }
        Ok(())
    }

    /// Answers clients after the lock is released, when readers can see what the answers promise.
    fn show(&self, answers: Vec<Answer<S::Output>>) {
        self.changed.send_replace(());
        answers.into_iter().for_each(Answer::send);
    }
}

/// Reads the image of a snapshot: the writes that the state contains, and the state.
fn read_snapshot<S: StateMachine>(index: u64, image: &mut dyn Read) -> Result<(SeenRequests, S), Error> {
    let seen = SeenRequests::read(image)?;
    let state = S::restore(index, image)?;
    // Only the end of the image shows that it is complete.
    if image.read(&mut [0])? > 0 {
        return Err("the state machine has not read the image to its end".into());
    }
    Ok((seen, state))
}

/// A commit that takes long, and the copy of the state that it will change.
struct Long<S: StateMachine> {
    copy: S,
    commit: Commit<S::Output>,
}

/// Counts the writes of a commit. Any other kind counts for one.
fn count<A>(commit: &Commit<A>) -> usize {
    match commit {
        Commit::Apply { writes, .. } => writes.count(),
        Commit::Skip { .. }
        | Commit::Identify { .. }
        | Commit::Barrier { .. }
        | Commit::Snapshot { .. }
        | Commit::Restore { .. } => 1,
    }
}

/// An answer that is sent once the lock is released.
enum Answer<A> {
    Write(Responder<A>, Applied<A>),
    Reads(Vec<ReadReply>),
    Snapshot(oneshot::Sender<WriteSnapshot>, WriteSnapshot),
}

impl<A> Answer<A> {
    fn send(self) {
        match self {
            Answer::Write(reply, applied) => channel::answer(reply, Ok(applied)),
            Answer::Reads(replies) => replies.into_iter().for_each(|reply| channel::answer(reply, Ok(()))),
            Answer::Snapshot(reply, image) => channel::answer(reply, image),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;
    use std::sync::OnceLock;

    use bytes::Bytes;

    use super::*;
    use crate::channel::RequestId;

    /// A state that checks, while it is changed or freed, that readers need not wait.
    #[derive(Default, Clone)]
    struct Large {
        view: OnceLock<View<Large>>,
        /// The number of answers that it gives for each entry.
        answers: usize,
        applied: u64,
    }

    impl Large {
        fn answering(answers: usize) -> Self {
            Large { view: OnceLock::new(), answers, applied: 0 }
        }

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
        type Output = ();

        fn initial(_: u64) -> Self {
            Large::default()
        }

        fn format(_: &[u8]) -> Option<u32> {
            Some(1)
        }

        fn copy_for(&self, entry: &Entry<'_>) -> Option<Self> {
            entry.commands().eq([b"long"]).then(|| self.clone())
        }

        fn apply(&mut self, entry: &Entry<'_>, answer: impl FnMut(())) -> Result<(), Error> {
            if entry.commands().eq([b"long"]) {
                self.check_readers();
            }
            self.applied = entry.index;
            iter::repeat_n((), self.answers).for_each(answer);
            Ok(())
        }

        fn snapshot(&self) -> WriteSnapshot {
            Box::new(|_| Ok(()))
        }

        fn restore(_: u64, _: &mut dyn Read) -> Result<Self, Error> {
            Ok(Large::default())
        }
    }

    /// The state machine is silent about the first of three writes.
    #[tokio::test]
    async fn missing_answer_gives_no_client_another_one() {
        let applier = Applier::new(Large::answering(2));
        let write = |counter| (RequestId { node: 1, boot: 1, counter }, Bytes::from_static(b"x"));
        let writes = Writes::pack(&[write(1), write(2), write(3)]).remove(0);
        let (replies, answers): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let replies = replies.into_iter().map(Some).collect();
        let stopped = applier.apply([Commit::Apply { index: 2, term: 1, writes, replies }]).unwrap_err();
        assert!(stopped.to_string().contains("2 answers to 3 commands"), "{stopped}");
        for answer in answers {
            assert!(answer.await.is_err(), "the client hears that the outcome is unknown");
        }
    }

    /// A client that gets its answer finds its write, and those before it.
    #[tokio::test]
    async fn readers_do_not_wait_for_long_write() {
        let applier = Applier::new(Large::answering(1));
        let view = applier.view();
        assert!(view.state().view.set(applier.view()).is_ok());
        let (sender, receiver) = channel::commits();
        let (mut answers, mut commits) = (Vec::new(), Vec::new());
        for (index, command) in (2..).zip(["short", "long", "long", "short"]) {
            let (reply, answer) = oneshot::channel();
            let writes = Writes::one(RequestId { node: 1, boot: 1, counter: index }, command.into());
            commits.push(Commit::Apply { index, term: 1, writes, replies: vec![Some(reply)] });
            answers.push((index, answer));
        }
        sender.publish(commits).unwrap();
        let running = tokio::spawn(applier.run(receiver));
        for (index, answer) in answers {
            assert_eq!(answer.await.unwrap(), Ok(Applied { index, term: 1, output: () }));
            assert!(view.state().applied >= index);
        }
        drop(sender);
        running.await.unwrap().unwrap();
    }

    /// The image of a state machine without bytes, for a log without writes.
    const NONE_SEEN: &[u8] = &[0; 8];

    #[test]
    fn image_that_is_not_read_to_its_end_is_refused() {
        let refused = Applier::new(Large::default()).restore(5, &mut &[NONE_SEEN, b"more"].concat()[..]).unwrap_err();
        assert!(refused.to_string().contains("to its end"), "{refused}");
    }

    /// A follower did not hear that the leader has its write, and sent it again. The state comes from
    /// the log or from a snapshot.
    #[tokio::test]
    async fn repeated_write_is_applied_once() {
        let first = Applier::new(Large::answering(1));
        let write = |counter| (RequestId { node: 1, boot: 1, counter }, Bytes::from_static(b"x"));
        let entry = |index, writes: &[_], replies| Commit::Apply {
            index,
            term: 1,
            writes: Writes::pack(writes).remove(0),
            replies,
        };
        let (reply, snapshot) = oneshot::channel();
        first.apply([entry(2, &[write(1)], vec![None]), Commit::Snapshot { reply }]).unwrap();
        let mut image = Vec::new();
        snapshot.await.unwrap()(&mut image).unwrap();
        let second = Applier::new(Large::default());
        second.restore(2, &mut &image[..]).unwrap();
        second.view.state_mut().answers = 1;
        for applier in [first, second] {
            let (replies, answers): (Vec<_>, Vec<_>) = (0..2).map(|_| oneshot::channel()).unzip();
            let replies = replies.into_iter().map(Some).collect();
            applier.apply([entry(3, &[write(1), write(2)], replies)]).unwrap();
            let answers: [_; 2] = answers.try_into().unwrap();
            let [repeat, new] = answers;
            assert!(repeat.await.is_err(), "the client hears that the outcome is unknown");
            assert_eq!(new.await.unwrap(), Ok(Applied { index: 3, term: 1, output: () }));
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
}
