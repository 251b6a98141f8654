//! Delivers key changes to watchers in order, without gaps or duplicates.
//!
//! A watcher has no queue. It reads the history of the store from its own position, so a slow one
//! costs nothing. A dispatcher reads each change once and wakes the matching watchers.
//!
//! For example, a watcher of `a` has read everything up to revision 6 and sleeps. Revision 7
//! changes `b` and revision 8 changes `a`. The dispatcher reads both and wakes the watcher for
//! revision 8, where it continues in the history.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

use super::KeyRange;
use super::budget::{Account, Charge};
use crate::command::size_bytes;
use crate::store::{ApplyError, Change, KeyValue, State};
use raftkv_log::Handle;

/// Maximum number of changes to read while holding the store lock.
const CHANGES_MAX: usize = 1000;
/// A read stops once the total size of its events reaches this limit.
const EVENTS_BYTES_MAX: usize = 64 << 10;

/// Memory for a watcher besides its range, including what its front end keeps.
const WATCHER_BYTES: usize = 1 << 10;

/// A position in the sequence of all changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchPosition {
    /// The next revision to read.
    pub revision: u64,
    /// The number of its changes that have already been read.
    pub offset: usize,
}

impl WatchPosition {
    /// Returns the position before the first change of a revision.
    pub fn start_of(revision: u64) -> Self {
        WatchPosition { revision, offset: 0 }
    }
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub revision: u64,
    /// The position of the change within its revision, from 1.
    pub number: usize,
    pub key: Bytes,
    /// `None` if the key was deleted.
    pub after: Option<KeyValue>,
    pub before: Option<KeyValue>,
}

/// The result of one read by a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Events {
    pub events: Vec<Event>,
    /// The store's newest revision at that time.
    pub revision: u64,
    /// Whether the read stopped within a revision. etcd clients expect its events in one response.
    pub continues: bool,
}

/// All watchers of a member.
#[derive(Debug, Default)]
pub struct Watchers {
    interests: Mutex<Interests>,
    /// Wakes the dispatcher for the first watcher. Without watchers, writes do not wake it.
    arrived: Notify,
}

/// Which watcher waits for which keys.
#[derive(Debug, Default)]
struct Interests {
    /// The next change to dispatch.
    position: WatchPosition,
    last_id: u64,
    watchers: HashMap<u64, (KeyRange<'static>, Arc<Signal>)>,
    keys: HashMap<Vec<u8>, HashSet<u64>>,
    /// By the length of the prefix.
    prefixes: BTreeMap<usize, HashMap<Vec<u8>, HashSet<u64>>>,
    spans: HashSet<u64>,
}

/// Wakes one watcher.
#[derive(Debug, Default)]
struct Signal {
    /// The first revision that concerns the watcher and that it may not have read, or 0.
    revision: AtomicU64,
    waker: AtomicWaker,
}

impl Signal {
    fn wake(&self, revision: u64) {
        // Keep an earlier revision that the watcher has not read yet.
        if self.revision.compare_exchange(0, revision, Ordering::AcqRel, Ordering::Relaxed).is_ok() {
            self.waker.wake();
        }
    }
}

impl Watchers {
    fn are_none(&self) -> bool {
        self.lock().watchers.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, Interests> {
        self.interests.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Interests {
    /// Adds a watcher. `revision` is the store's newest one.
    fn add(&mut self, keys: &KeyRange<'static>, revision: u64) -> (u64, Arc<Signal>) {
        if self.watchers.is_empty() {
            self.position = WatchPosition::start_of(revision + 1);
        }
        self.last_id += 1;
        let id = self.last_id;
        match keys {
            KeyRange::One(key) => self.keys.entry(key.to_vec()).or_default().insert(id),
            KeyRange::Prefix(prefix) => {
                self.prefixes.entry(prefix.len()).or_default().entry(prefix.to_vec()).or_default().insert(id)
            }
            KeyRange::Span { .. } => self.spans.insert(id),
        };
        let signal = Arc::<Signal>::default();
        self.watchers.insert(id, (keys.clone(), signal.clone()));
        (id, signal)
    }

    fn remove(&mut self, id: u64) {
        fn remove(ids: &mut HashMap<Vec<u8>, HashSet<u64>>, key: &[u8], id: u64) {
            if let Some(of_key) = ids.get_mut(key) {
                of_key.remove(&id);
                if of_key.is_empty() {
                    ids.remove(key);
                }
            }
        }
        let Some((keys, _)) = self.watchers.remove(&id) else { return };
        match keys {
            KeyRange::One(key) => remove(&mut self.keys, &key, id),
            KeyRange::Prefix(prefix) => {
                if let Some(prefixes) = self.prefixes.get_mut(&prefix.len()) {
                    remove(prefixes, &prefix, id);
                    if prefixes.is_empty() {
                        self.prefixes.remove(&prefix.len());
                    }
                }
            }
            KeyRange::Span { .. } => drop(self.spans.remove(&id)),
        }
    }

    /// Wakes each watcher for its first match in `changes`. It reads the rest from the history.
    fn wake(&self, changes: &[(Vec<u8>, u64)]) {
        let mut woken = HashSet::new();
        for (key, revision) in changes {
            let by_prefix = self.prefixes.range(..=key.len()).filter_map(|(len, prefixes)| {
                let prefix = &key[..*len];
                prefixes.get(prefix).filter(|_| woken.insert(prefix))
            });
            for id in self.keys.get(key).into_iter().chain(by_prefix).flatten() {
                self.watchers[id].1.wake(*revision);
            }
        }
        let Some((_, first_revision)) = changes.first().filter(|_| !self.spans.is_empty()) else { return };
        // One search per span. Waking it at an earlier revision than its first match is harmless.
        let changed: BTreeSet<&[u8]> = changes.iter().map(|(key, _)| &key[..]).collect();
        for (keys, signal) in self.spans.iter().map(|id| &self.watchers[id]) {
            if changed.range(keys.start()..).next().is_some_and(|key| keys.reaches(key)) {
                signal.wake(*first_revision);
            }
        }
    }
}

/// Reads each change of the store once, and wakes the matching watchers.
pub async fn dispatch(log: &Handle<State>, watchers: &Watchers) {
    let mut changes = log.watch_state();
    loop {
        while watchers.are_none() {
            watchers.arrived.notified().await;
        }
        if changes.changed().await.is_err() {
            return;
        }
        while dispatch_some(log, watchers) {
            tokio::task::yield_now().await;
        }
    }
}

/// Dispatches some changes. Returns whether more are left.
fn dispatch_some(log: &Handle<State>, watchers: &Watchers) -> bool {
    let WatchPosition { revision, offset } = {
        let interests = watchers.lock();
        if interests.watchers.is_empty() {
            return false;
        }
        interests.position
    };
    let (changes, newest, has_gap) = log.read_stale(|state| {
        let has_gap = revision < state.compacted();
        let changes = state.changes(revision, if has_gap { 0 } else { offset }).take(CHANGES_MAX);
        let changes: Vec<_> = changes.map(|change| (change.key.to_vec(), change.revision)).collect();
        (changes, state.revision(), has_gap)
    });
    let mut interests = watchers.lock();
    if has_gap {
        // The history no longer has all changes since then. Each watcher checks its own position.
        interests.watchers.values().for_each(|(_, signal)| signal.wake(revision));
    }
    interests.wake(&changes);
    let last = changes.last().filter(|_| changes.len() == CHANGES_MAX).map(|(_, revision)| *revision);
    interests.position = match last {
        None => WatchPosition::start_of(newest + 1),
        // All changes belong to the partly dispatched revision.
        Some(last) if last == revision => WatchPosition { revision, offset: offset + CHANGES_MAX },
        Some(last) => {
            WatchPosition { revision: last, offset: changes.iter().filter(|(_, revision)| *revision == last).count() }
        }
    };
    last.is_some()
}

/// Reads the changes of a range in order.
#[derive(Debug)]
pub struct Watcher {
    log: Handle<State>,
    watchers: Arc<Watchers>,
    keys: KeyRange<'static>,
    id: u64,
    signal: Arc<Signal>,
    next: WatchPosition,
    /// The last read reached the newest change.
    is_caught_up: bool,
    _charge: Charge,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.watchers.lock().remove(self.id);
    }
}

impl Watcher {
    pub(super) fn new(
        log: Handle<State>,
        watchers: Arc<Watchers>,
        keys: KeyRange<'static>,
        next: WatchPosition,
        account: &Account,
    ) -> Self {
        // The range is kept here, and twice in the index.
        let _charge = account.charge(WATCHER_BYTES + 3 * size_bytes(&keys) as usize);
        let revision = log.read_stale(State::revision);
        let (id, signal) = watchers.lock().add(&keys, revision);
        watchers.arrived.notify_one();
        Watcher { log, watchers, keys, id, signal, next, is_caught_up: false, _charge }
    }

    /// Returns the next events. There are none if no scanned change matches the watched keys.
    ///
    /// Fails with [`ApplyError::Compacted`] if the watcher's next revision has been compacted.
    pub fn read(&mut self) -> Result<Events, ApplyError> {
        self.read_until(u64::MAX)
    }

    /// Like [`Watcher::read`], but returns no events after revision `last`.
    pub fn read_until(&mut self, last: u64) -> Result<Events, ApplyError> {
        self.skip_unrelated_changes();
        self.log.read_stale(|state| {
            check_position(self.next, state)?;
            let (mut events, mut bytes, mut read) = (Vec::new(), 0, 0);
            for change in state.changes(self.next.revision, self.next.offset) {
                if read >= CHANGES_MAX || bytes >= EVENTS_BYTES_MAX {
                    let continues = change.revision == self.next.revision && self.next.offset > 0;
                    self.is_caught_up = false;
                    return Ok(Events { events, revision: state.revision(), continues });
                }
                if change.revision > last {
                    self.next = WatchPosition::start_of(change.revision).max(self.next);
                    self.is_caught_up = false;
                    return Ok(Events { events, revision: state.revision(), continues: false });
                }
                read += 1;
                let number = if change.revision == self.next.revision { self.next.offset + 1 } else { 1 };
                self.next = WatchPosition { revision: change.revision, offset: number };
                if self.keys.contains(change.key) {
                    let event = event(&change, number);
                    bytes += event.size_bytes();
                    events.push(event);
                }
            }
            self.next = self.next.max(WatchPosition::start_of(state.revision() + 1));
            self.is_caught_up = true;
            Ok(Events { events, revision: state.revision(), continues: false })
        })
    }

    /// Skips to `next`, which another watcher of the same keys has reached from this position.
    pub fn follow(&mut self, next: WatchPosition) -> Result<(), ApplyError> {
        let newest = self.log.read_stale(|state| check_position(self.next, state).map(|()| state.revision()))?;
        self.next = next;
        self.is_caught_up = next.revision > newest;
        Ok(())
    }

    pub fn keys(&self) -> &KeyRange<'static> {
        &self.keys
    }

    /// Waits until there may be new events.
    ///
    /// This method is cancel safe.
    pub async fn changed(&mut self) {
        poll_fn(|cx| self.poll_changed(cx)).await;
    }

    /// Like [`Watcher::changed`], for a task that serves many watchers.
    pub fn poll_changed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.signal.waker.register(cx.waker());
        self.skip_unrelated_changes();
        if self.is_caught_up { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Advances a caught-up watcher past changes to other keys. Otherwise an idle watcher would
    /// fail after a compaction, although it has missed no event.
    fn skip_unrelated_changes(&mut self) {
        if self.is_caught_up {
            let interests = self.watchers.lock();
            let signaled = self.signal.revision.swap(0, Ordering::AcqRel);
            let next = if signaled == 0 { interests.position } else { WatchPosition::start_of(signaled) };
            self.next = self.next.max(next);
            self.is_caught_up = signaled == 0;
        }
    }

    /// Returns the revision up to which the watcher has returned all changes.
    pub fn seen(&mut self) -> u64 {
        let next = self.position().revision;
        // A watcher may start in the future.
        (next - 1).min(self.log.read_stale(State::revision))
    }

    /// Returns the position of the next change to read.
    pub fn position(&mut self) -> WatchPosition {
        self.skip_unrelated_changes();
        self.next
    }
}

fn check_position(position: WatchPosition, state: &State) -> Result<(), ApplyError> {
    let (revision, oldest) = (position.revision, state.compacted());
    if revision < oldest { Err(ApplyError::Compacted { revision, oldest }) } else { Ok(()) }
}

fn event(change: &Change<'_>, number: usize) -> Event {
    Event {
        revision: change.revision,
        number,
        key: Bytes::copy_from_slice(change.key),
        after: change.after.read(),
        before: change.before.read(),
    }
}

impl Event {
    /// Returns the position at which a watch resumes after this event.
    pub fn position(&self) -> WatchPosition {
        WatchPosition { revision: self.revision, offset: self.number }
    }

    /// Returns the size of the key and the values.
    pub fn size_bytes(&self) -> usize {
        let values = self.after.iter().chain(&self.before);
        self.key.len() + values.map(|found| found.value.len()).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;
    use std::time::Duration;

    use tokio::sync::{mpsc, watch};
    use tokio::task::yield_now;
    use tokio::time::timeout;

    use super::*;
    use crate::command::{Attach, Block, Command, Op};
    use crate::store::CommandResult;
    use raftkv_log::channel::{Commit, Leadership, RequestId, Writes};
    use raftkv_log::replica::Applier;

    fn text(text: &'static str) -> Cow<'static, [u8]> {
        text.as_bytes().into()
    }

    struct Store {
        applier: Applier<State>,
        log: Handle<State>,
        watchers: Arc<Watchers>,
    }

    impl Store {
        /// Returns an empty store with a running dispatcher.
        async fn start() -> Self {
            let applier = Applier::new(State::bootstrapped(1));
            let (proposals, _) = mpsc::channel(1);
            let (_, leadership) = watch::channel(Leadership::default());
            let log = Handle::new(proposals, leadership, applier.view(), Vec::new());
            let watchers = Arc::<Watchers>::default();
            let (of_dispatcher, watched) = (log.clone(), watchers.clone());
            tokio::spawn(async move { dispatch(&of_dispatcher, &watched).await });
            yield_now().await;
            Store { applier, log, watchers }
        }

        fn watch_from(&self, keys: KeyRange<'static>, next: WatchPosition) -> Watcher {
            Watcher::new(self.log.clone(), self.watchers.clone(), keys, next, &crate::testing::caller().account)
        }

        /// Returns a watcher that has seen all changes.
        fn watch(&self, keys: KeyRange<'static>) -> Watcher {
            let next = WatchPosition::start_of(self.log.read_stale(State::revision) + 1);
            let mut watcher = self.watch_from(keys, next);
            assert_eq!(watcher.read().unwrap().events, []);
            watcher
        }

        fn put(&self, index: u64, key: &[u8]) {
            self.apply(index, Command::Put { key, value: b"v" });
        }

        fn apply(&self, index: u64, command: Command<'_>) {
            let request = RequestId { node: 1, boot: 1, counter: index };
            let writes = Writes::one(request, command.encode().unwrap());
            self.applier
                .apply([Commit::<CommandResult>::Apply { index, term: 1, writes, replies: vec![None] }])
                .unwrap();
        }
    }

    #[tokio::test]
    async fn change_wakes_watchers_of_its_key_only() {
        let store = Store::start().await;
        let between =
            |start: &'static str, end: &'static str| KeyRange::Span { start: text(start), end: Some(text(end)) };
        let concerned = [
            KeyRange::One(text("a/1")),
            KeyRange::Prefix(text("a/")),
            KeyRange::Prefix(text("a/1")),
            KeyRange::ALL,
            between("a", "b"),
        ];
        let others = [KeyRange::One(text("a")), KeyRange::Prefix(text("a/12")), between("a/10", "b")];
        let (concerned, others) = (concerned.map(|keys| store.watch(keys)), others.map(|keys| store.watch(keys)));
        yield_now().await;
        store.put(2, b"a/1");
        for mut watcher in concerned {
            timeout(Duration::from_secs(20), watcher.changed()).await.expect("the change wakes the watcher");
            assert_eq!(watcher.read().unwrap().events.len(), 1);
        }
        assert!(others.iter().all(|watcher| watcher.signal.revision.load(Ordering::Relaxed) == 0));
        drop(others);
        let interests = store.watchers.lock();
        assert!(interests.keys.is_empty() && interests.prefixes.is_empty() && interests.spans.is_empty());
    }

    /// The dispatcher reads the deletion in several steps.
    #[tokio::test]
    async fn large_deletion_wakes_watcher_of_its_last_key() {
        let store = Store::start().await;
        let last = CHANGES_MAX as u64 + 9;
        (0..=last).for_each(|number| store.put(2 + number, &number.to_be_bytes()));
        let mut watcher = store.watch(KeyRange::One(last.to_be_bytes().to_vec().into()));
        yield_now().await;
        let delete = Op::Delete { keys: KeyRange::ALL, prev: false };
        let deletion = Command::Txn(vec![Block { then: vec![delete], ..Block::default() }]).encode().unwrap();
        store.apply(last + 3, Command::Long(&deletion));
        let deletion = async {
            watcher.changed().await;
            while watcher.read().unwrap().events.is_empty() {
                watcher.changed().await;
            }
        };
        timeout(Duration::from_secs(20), deletion).await.expect("the change wakes the watcher");
    }

    /// The dispatcher is at work while the watcher begins to wait on another thread.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn change_is_not_lost_as_watcher_begins_to_wait() {
        let store = Store::start().await;
        for revision in 2..1000 {
            let mut watcher = store.watch(KeyRange::One(text("a")));
            let waiting = {
                let mut interests = store.watchers.lock();
                let waiting = tokio::spawn(async move {
                    watcher.changed().await;
                    watcher.position().revision
                });
                // Time for the other thread to start.
                (0..20_000).for_each(|_| std::hint::spin_loop());
                interests.wake(&[(b"a".to_vec(), revision)]);
                interests.position = WatchPosition::start_of(revision + 1);
                waiting
            };
            assert_eq!(waiting.await.unwrap(), revision);
        }
    }

    /// The history may forget changes that do not concern the watcher.
    #[tokio::test]
    async fn quiet_watcher_survives_compaction() {
        let store = Store::start().await;
        let mut watcher = store.watch(KeyRange::One(text("a")));
        assert!(timeout(Duration::from_millis(1), watcher.changed()).await.is_err());
        let value = vec![7; 64 << 10];
        for index in 2..6 {
            store.apply(index, Command::Put { key: b"b", value: &value });
            yield_now().await;
        }
        store.apply(6, Command::Compact { revision: 5 });
        assert_eq!((watcher.read().unwrap().events, watcher.position()), (vec![], WatchPosition::start_of(6)));
    }

    /// It has missed changes that may concern it.
    #[tokio::test]
    async fn watcher_behind_the_history_is_woken() {
        let store = Store::start().await;
        let mut watcher = store.watch(KeyRange::One(text("a")));
        let value = vec![7; 64 << 10];
        for (index, key) in (2..).zip([b"a", b"b", b"b"]) {
            store.apply(index, Command::Put { key, value: &value });
        }
        store.apply(5, Command::Compact { revision: 4 });
        timeout(Duration::from_secs(20), watcher.changed()).await.expect("the watcher is woken");
        assert!(watcher.read().is_err());
    }

    /// The state is locked while a watcher reads.
    #[tokio::test]
    async fn watcher_reads_limited_number_of_changes() {
        let store = Store::start().await;
        (0..2 * CHANGES_MAX as u64).for_each(|number| store.put(2 + number, b"b"));
        let keys = KeyRange::One(text("a"));
        let mut watcher = store.watch_from(keys, WatchPosition::start_of(2));
        watcher.read().unwrap();
        assert!(watcher.position().revision <= CHANGES_MAX as u64 + 2);
    }

    /// A slow watcher would otherwise get a thousand large values at once.
    #[tokio::test]
    async fn events_come_in_limited_chunks() {
        let store = Store::start().await;
        let value = vec![7; EVENTS_BYTES_MAX / 2];
        (2..12).for_each(|index| store.apply(index, Command::Put { key: &[index as u8], value: &value }));
        let keys = KeyRange::ALL;
        let mut watcher = store.watch_from(keys, WatchPosition::start_of(2));
        assert_eq!([(); 5].map(|()| watcher.read().unwrap().events.len()), [2; 5]);
    }

    #[tokio::test]
    async fn events_of_one_revision_come_in_order() {
        let store = Store::start().await;
        let value: Cow<'_, [u8]> = vec![7; EVENTS_BYTES_MAX / 2].into();
        let put = |key: &'static str| Op::Put {
            key: text(key),
            value: Some(value.clone()),
            lease: Attach::None,
            prev: false,
        };
        let then = ["c", "a", "d", "b"].map(put).into();
        store.apply(2, Command::Txn(vec![Block { then, ..Block::default() }]));
        store.put(3, b"a");
        let mut watcher = store.watch_from(KeyRange::ALL, WatchPosition::start_of(2));
        let mut read = || {
            let found = watcher.read().unwrap();
            (found.events.iter().map(|event| event.key[0]).collect::<Vec<_>>(), found.continues)
        };
        assert_eq!([read(), read(), read()], [(b"ca".into(), true), (b"db".into(), false), (b"a".into(), false)]);
    }

    /// The other watcher had read before the newest change, which was dispatched before this one
    /// arrived.
    #[tokio::test]
    async fn watcher_that_follows_another_misses_nothing() {
        let store = Store::start().await;
        let keys = KeyRange::One(text("a"));
        let watch = || store.watch_from(keys.clone(), WatchPosition::start_of(2));
        let mut first = watch();
        store.put(2, b"a");
        first.read().unwrap();
        store.put(3, b"a");
        yield_now().await;
        let mut second = watch();
        second.follow(first.next).unwrap();
        timeout(Duration::from_secs(20), second.changed()).await.expect("there is another change");
        assert_eq!(second.read().unwrap().events.len(), 1);
    }

    /// The dispatcher has not seen the change yet when the second watcher arrives.
    #[tokio::test]
    async fn new_watcher_does_not_hide_changes_from_others() {
        let store = Store::start().await;
        let mut first = store.watch(KeyRange::One(text("a")));
        yield_now().await;
        store.put(2, b"a");
        let _second = store.watch(KeyRange::One(text("b")));
        timeout(Duration::from_secs(20), first.changed()).await.expect("the change wakes the watcher");
        assert_eq!(first.read().unwrap().events.len(), 1);
    }
}
