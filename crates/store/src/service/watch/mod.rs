//! Delivers key changes to watchers in order, without gaps or duplicates.
//!
//! A watcher has no queue. It reads the store's *history* of recent changes from its own position.
//! One task, the *dispatcher*, reads each change once and wakes the matching watchers.
//!
//! For example, a watcher of `a` has read everything up to revision 6 and sleeps. Revision 7
//! changes `b` and revision 8 changes `a`. The dispatcher reads both and wakes the watcher for
//! revision 8, where it continues in the history.
//!
//! The history has a size limit. Changes that it drops while a watcher still needs them move to the
//! *backlog*. The backlog may take half of the client memory budget, and is charged to the slowest
//! watcher.
//!
//! Changes that are in neither the history nor the backlog form a *gap*. A watcher skips a gap if
//! the store can prove that the watched keys did not change in it. Otherwise the watcher fails.

mod interests;
mod interval_tree;
mod pacer;
mod start;

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_base::rare_paths::{Threshold, count_reached};
use raftkv_base::{Preemptible, blocking};
use raftkv_log::Handle;
use raftkv_log::internal::report_watchers;
use raftkv_memory_budget::{Account, Charge};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::interests::{Interests, Signal, Slowest};
use self::pacer::Pacer;
use super::check_timer::CheckTimer;
use super::{Caller, KeyRange, wait_until};
use crate::command::{TokenHash, size_bytes};
use crate::state::{ApplyError, Change, Cost, KeyValue, Requirement, Summary, WorkLimit};
use crate::state_machine::Store;

/// Maximum number of changes to read while holding the store lock.
const CHANGES_MAX: Threshold = Threshold { normal: 1000, tiny: 3 };
/// A read stops once the total size of its events reaches this limit.
const EVENTS_BYTES_MAX: Threshold = Threshold { normal: 64 << 10, tiny: 8 };

/// A watcher has fallen behind if this many revisions follow its next event.
const BEHIND_REVISIONS: u64 = 1000;

/// The pacer's cost for reading one change, which takes about as long as sending this many bytes.
const CHANGE_BYTES: usize = 64;

/// Memory overhead of a watcher, including its front end's state but not its key range.
const WATCHER_BYTES: usize = 1 << 10;

/// The backlog may use the client budget divided by this.
const BACKLOG_DIVISOR: usize = 2;
/// How often the changes that all watchers have read are released from the backlog.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between two reads while the member loads a snapshot. It is short, because a front end
/// must still send heartbeats, and end the watch if the member becomes unavailable.
const LOADING_PAUSE: Duration = Duration::from_millis(100);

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
    /// The revision of the change. All changes of a transaction share one.
    pub revision: u64,
    /// The position of the change within its revision, from 1.
    pub number: usize,
    /// The key that has changed.
    pub key: Bytes,
    /// `None` if the key was deleted.
    pub after: Option<KeyValue>,
    /// `None` if the change created the key.
    pub before: Option<KeyValue>,
}

/// The result of one read by a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Events {
    /// The changes of the watched keys, in order.
    pub events: Vec<Event>,
    /// The store's newest revision at that time.
    pub revision: u64,
    /// Whether the read stopped within a revision. etcd clients expect its events in one response.
    pub continues: bool,
}

/// All watchers of a member.
#[derive(Debug, Default)]
pub struct Watchers {
    interests: Preemptible<Mutex<Interests>>,
    /// Wakes the dispatcher when the first watcher is added. While there are no watchers, writes do
    /// not wake the dispatcher.
    arrived: Preemptible<Notify>,
    canceled: AtomicU64,
    pacer: Arc<Pacer>,
}

impl Watchers {
    /// Returns the number of watchers that have been canceled because of the history size limit.
    pub fn canceled(&self) -> u64 {
        self.canceled.load(Ordering::Relaxed)
    }

    /// Returns the number of current watchers.
    pub fn count(&self) -> usize {
        self.interests.lock().watchers.len()
    }

    /// Wakes the watchers that have logged in with one of `tokens`, so that they check their login.
    pub(super) fn wake_holders_of(&self, tokens: &BTreeSet<TokenHash>) {
        let interests = self.interests.lock();
        for signal in interests.watchers.values() {
            if signal.token.is_some_and(|token| tokens.contains(&token)) {
                signal.wake(interests.position.revision);
            }
        }
    }
}

/// Reads each change of the store once, and wakes the matching watchers.
pub async fn dispatch(log: &Handle<Store>, watchers: &Watchers) {
    let mut changes = log.watch_state();
    loop {
        while watchers.count() == 0 {
            watchers.arrived.notified().await;
        }
        if changes.changed().await.is_err() {
            return;
        }
        // Writers can keep this loop busy, and other jobs run in the same task.
        while dispatch_some(log, watchers) || changes.has_changed().unwrap_or(false) {
            tokio::task::yield_now().await;
            changes.mark_unchanged();
        }
    }
}

/// Dispatches one batch of changes. Returns whether more are left.
fn dispatch_some(log: &Handle<Store>, watchers: &Watchers) -> bool {
    let from = {
        let interests = watchers.interests.lock();
        if interests.watchers.is_empty() {
            return false;
        }
        interests.position
    };

    let mut changes = Vec::new();
    let mut next = from;
    let (scan, oldest, auth_version) = log.read_stale(|store| {
        let scan = scan(store, &mut next, |change, _| {
            let fits = changes.len() < CHANGES_MAX.get();
            if fits {
                changes.push((change.key.to_vec(), change.revision));
            }
            fits
        });
        (scan, store.summary().compacted, store.auth().version())
    });
    let mut interests = watchers.interests.lock();
    let has_auth_changed = interests.auth_version != auth_version;
    interests.auth_version = auth_version;
    if has_auth_changed || scan == ScanEnd::Gap {
        // Wake all watchers, so that each checks whether it still has permission, and whether the
        // missing changes affect it.
        interests.wake_all(from.revision);
    }
    if scan == ScanEnd::Gap {
        count_reached("watch: the dispatcher skips a gap");
        next = WatchPosition::start_of(oldest);
    }
    interests.wake(changes);
    interests.position = next;
    !matches!(scan, ScanEnd::CaughtUp | ScanEnd::Loading)
}

/// Where a scan of the changes has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanEnd {
    CaughtUp,
    BetweenRevisions,
    WithinRevision,
    /// The next change is neither in the history nor in the backlog.
    Gap,
    /// The member is loading a snapshot, so the scan has not begun.
    Loading,
}

/// Calls `take` for each change from `next` on, until `take` returns false. Its second argument is
/// the change's number within its revision. `next` moves past the accepted changes.
fn scan(store: &Store, next: &mut WatchPosition, mut take: impl FnMut(&Change<'_>, usize) -> bool) -> ScanEnd {
    let Ok(state) = store.loaded() else { return ScanEnd::Loading };
    let from = *next;
    let mut run = |changes: &mut dyn Iterator<Item = Change<'_>>, last_revision: u64| {
        for change in changes {
            *next = WatchPosition::start_of(change.revision).max(*next);
            if !take(&change, next.offset + 1) {
                return if next.offset > 0 { ScanEnd::WithinRevision } else { ScanEnd::BetweenRevisions };
            }
            next.offset += 1;
        }
        *next = WatchPosition::start_of(last_revision + 1).max(*next);
        if last_revision == state.revision() { ScanEnd::CaughtUp } else { ScanEnd::BetweenRevisions }
    };
    if from.revision >= state.compacted() {
        return run(&mut state.changes(from.revision, from.offset), state.revision());
    }
    let Some(chunk) = store.backlog.find(from.revision) else { return ScanEnd::Gap };
    count_reached("watch: changes are read from the backlog");
    run(&mut chunk.since(from.revision, from.offset), chunk.last())
}

/// Skips changes of other keys without reading them. Returns the position of the next change of
/// `keys`, or an earlier position if the search stops before it finds a match.
fn next_match(store: &Store, keys: &KeyRange<'_>, mut next: WatchPosition) -> WatchPosition {
    let Ok(state) = store.loaded() else { return next };
    let is_in_history = next.revision >= state.compacted();
    // The search covers either the rest of the history, or one chunk of the backlog.
    let backlog_chunk = if is_in_history { None } else { store.backlog.find(next.revision) };
    let history_chunks = state.chunks_from(next.revision).take_while(|_| is_in_history);

    let work_limit = WorkLimit::new(Cost { keys: CHANGES_MAX.get(), bytes: 0 });
    for chunk in backlog_chunk.as_deref().into_iter().chain(history_chunks) {
        if let Some((revision, offset)) = chunk.find_any(keys, next.revision, next.offset) {
            return WatchPosition { revision, offset };
        }
        next = WatchPosition::start_of(chunk.last() + 1);
        // The limit is checked after the search, so that even a large chunk is searched by its
        // index. Otherwise each watcher would scan all of its changes.
        if chunk.count_search(&work_limit).is_err() {
            break;
        }
    }
    next
}

/// Releases the part of the backlog that all watchers have read, and charges the rest to the
/// slowest.
pub async fn release_backlog(log: &Handle<Store>, watchers: &Watchers) {
    // The charge for the backlog, and the watcher whose account holds it.
    let mut charge: Option<Charge> = None;
    let mut charged_id = 0;
    let mut checked_revision = 0;
    let mut timer = CheckTimer::new(log);
    loop {
        // Only a write can start a backlog, so an empty backlog needs no frequent checks. Watchers
        // can read a backlog at any time, so poll while one exists.
        if log.read_stale(|store| store.backlog.bytes()) == 0 {
            timer.due().await;
        } else {
            sleep(RELEASE_INTERVAL).await;
        }
        let (backlog, summary) = log.read_stale(|store| (store.backlog.clone(), store.summary()));
        let Summary { compacted: oldest, revision: newest, .. } = summary;
        if checked_revision == newest && backlog.bytes() == 0 {
            continue;
        }
        checked_revision = newest;
        let interests = watchers.interests.lock();
        let slowest = interests.slowest(|revision| revision >= oldest || backlog.find(revision).is_some());
        let dispatched = interests.position.revision;

        let mut needed = None;
        // All accounts share one budget, so any watcher gives the same limit for the backlog.
        if let Some(any_watcher) = interests.watchers.values().next() {
            let revision = slowest.map_or(dispatched, |slowest| slowest.needed_revision.min(dispatched));
            // Installing a snapshot replaces the backlog with one that keeps nothing.
            backlog.keep(revision, backlog_bytes_max(&any_watcher.account));
            needed = Some(revision);
        }
        let released = backlog.release_before(needed);
        if !released.is_empty() {
            blocking::drop_later(released);
        }

        if let Some(Slowest { id, .. }) = slowest
            && backlog.bytes() > 0
        {
            if charged_id != id {
                charge = None;
                charged_id = id;
            }
            let account = &interests.watchers[&id].account;
            charge.get_or_insert_with(|| account.charge(0)).resize(backlog.bytes() as usize);
        } else {
            charge = None;
        }
    }
}

fn backlog_bytes_max(account: &Account) -> u64 {
    (account.budget().bytes_max() / BACKLOG_DIVISOR) as u64
}

/// Reads the changes of a range in order.
#[derive(Debug)]
pub struct Watcher {
    log: Handle<Store>,
    watchers: Arc<Watchers>,
    caller: Caller,
    keys: KeyRange<'static>,
    id: u64,
    signal: Arc<Signal>,
    next: WatchPosition,
    /// The last read reached the newest change.
    is_caught_up: bool,
    /// The last read found the member loading a snapshot.
    was_loading: bool,
    /// Whether the watcher starts below an *explicit* compaction. That is a compaction that a
    /// client has requested, as opposed to one caused by the history's size limit.
    starts_compacted: bool,
    gap: Option<RevisionGap>,
    _charge: Charge,
}

/// Revisions that a watcher cannot read, and skips if its keys did not change in them.
#[derive(Debug)]
struct RevisionGap {
    /// The first revision after the gap.
    end: u64,
    /// The part of the watched range that is still to be checked.
    unchecked: KeyRange<'static>,
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.caller.account.remove_watcher();
        let mut interests = self.watchers.interests.lock();
        interests.remove(&self.keys, self.id);
        report_watchers(&self.log, !interests.watchers.is_empty());
    }
}

impl Watcher {
    fn new(
        log: Handle<Store>,
        watchers: Arc<Watchers>,
        keys: KeyRange<'static>,
        next: WatchPosition,
        caller: Caller,
    ) -> Self {
        let account = &caller.account;
        account.add_watcher(keys.start());
        // The key range is stored here, and `Interests` stores its start and its end.
        let _charge = account.charge(WATCHER_BYTES + 3 * size_bytes(&keys) as usize);
        let (backlog, summary) = log.read_stale(|store| (store.backlog.clone(), store.summary()));
        let Summary { revision: newest, explicitly_compacted, .. } = summary;

        let revision = AtomicU64::new(0);
        let waker = Preemptible::default();
        let reading = AtomicU64::new(next.revision);
        let token = caller.login.as_ref().and_then(|login| login.token);
        let signal = Arc::new(Signal { revision, waker, reading, account: account.clone(), token });
        let id = {
            let mut interests = watchers.interests.lock();
            backlog.keep(next.revision.min(newest + 1), backlog_bytes_max(account));
            report_watchers(&log, true);
            interests.add(&keys, newest, signal.clone())
        };
        watchers.arrived.notify_one();
        let starts_compacted = next.revision < explicitly_compacted;
        Watcher {
            log,
            watchers,
            caller,
            keys,
            id,
            signal,
            next,
            is_caught_up: false,
            was_loading: false,
            starts_compacted,
            gap: None,
            _charge,
        }
    }

    /// Lets other clients go first if watchers have kept the thread busy, and pauses while the
    /// member loads a snapshot. Call it before each read.
    pub async fn wait_for_turn(&self) {
        self.watchers.pacer.wait().await;
        if self.was_loading {
            timeout(LOADING_PAUSE, self.until_loaded()).await.ok();
        }
    }

    /// Waits while the member loads a snapshot.
    async fn until_loaded(&self) {
        wait_until(&self.log, |store| store.loaded().is_ok()).await;
    }

    /// Returns the next events. There are none if no scanned change matches the watched keys.
    ///
    /// Fails with [`ApplyError::Compacted`] if the watcher starts below an explicit compaction, or
    /// may have missed an event. Fails with [`ApplyError::Denied`] once its caller may not read the
    /// keys.
    pub fn read(&mut self) -> Result<Events, ApplyError> {
        self.read_until(u64::MAX)
    }

    /// Like [`Watcher::read`], but returns no events after revision `last`.
    pub fn read_until(&mut self, last: u64) -> Result<Events, ApplyError> {
        self.read_changes(last, false, 0)
    }

    /// Like [`Watcher::read_until`], for a response that already has `bytes` of events. They count
    /// toward the size limit of this read.
    pub fn read_more(&mut self, last: u64, bytes: usize) -> Result<Events, ApplyError> {
        self.read_changes(last, false, bytes)
    }

    /// Like [`Watcher::read_until`], but returns the events of only one revision, unless the watcher
    /// has fallen behind.
    pub fn read_revision(&mut self, last: u64) -> Result<Events, ApplyError> {
        self.read_changes(last, true, 0)
    }

    fn read_changes(
        &mut self,
        mut last: u64,
        is_one_revision: bool,
        earlier_bytes: usize,
    ) -> Result<Events, ApplyError> {
        self.check_start()?;
        self.skip_unrelated_changes();

        let mut events = Vec::new();
        let mut bytes = 0;
        let mut read = 0;
        let (scan, revision) = self.log.read_stale(|store| {
            self.caller.authorize_at(store, Requirement::Read(&self.keys))?;
            let newest = store.summary().revision;
            let mut scan = scan(store, &mut self.next, |change, number| {
                if read >= CHANGES_MAX.get()
                    || earlier_bytes + bytes >= EVENTS_BYTES_MAX.get()
                    || change.revision > last
                {
                    return false;
                }
                read += 1;
                if self.keys.contains(change.key) {
                    let event = event(change, number);
                    bytes += event.size_bytes();
                    events.push(event);
                    if is_one_revision && change.revision + BEHIND_REVISIONS > newest {
                        last = change.revision;
                    }
                }
                true
            });
            if events.is_empty() && read == CHANGES_MAX.get() && scan != ScanEnd::CaughtUp {
                count_reached("watch: the index skips changes of other keys");
                let next = next_match(store, &self.keys, self.next);
                // The revision in which the scan has stopped has no further events.
                if next.revision > self.next.revision {
                    scan = ScanEnd::BetweenRevisions;
                }
                self.next = next;
            }
            Ok::<_, ApplyError>((scan, newest))
        })?;

        let examined = if scan == ScanEnd::Gap { CHANGES_MAX.get() } else { read };
        self.watchers.pacer.spend(bytes + CHANGE_BYTES * examined);
        if scan == ScanEnd::Gap {
            self.cross_gap()?;
        }
        self.was_loading = scan == ScanEnd::Loading;
        self.set_caught_up(scan == ScanEnd::CaughtUp);
        let continues = scan == ScanEnd::WithinRevision || (scan == ScanEnd::Loading && self.next.offset > 0);
        Ok(Events { events, revision, continues })
    }

    /// Checks the next part of the watched range for changes in the gap. Skips the gap once the
    /// whole range is checked.
    fn cross_gap(&mut self) -> Result<(), ApplyError> {
        // Check a copy of the store, because a key may have thousands of versions to search.
        let store = self.log.read_stale(Store::clone);
        let Ok(state) = store.loaded() else { return Ok(()) };
        let gap =
            self.gap.take().unwrap_or_else(|| RevisionGap { end: state.compacted(), unchecked: self.keys.clone() });
        store.backlog.keep(gap.end, backlog_bytes_max(&self.signal.account));
        match state.check_unchanged(&gap.unchecked, self.next.revision, CHANGES_MAX.get()) {
            Ok(Some(unchecked)) => self.gap = Some(RevisionGap { unchecked, ..gap }),
            Ok(None) => {
                count_reached("watch: a watcher skips a gap");
                self.next = WatchPosition::start_of(gap.end);
            }
            Err(error) => {
                count_reached("watch: a gap cancels a watcher");
                let is_due_to_history_limit = self.next.revision >= state.explicitly_compacted();
                if is_due_to_history_limit {
                    self.watchers.canceled.fetch_add(1, Ordering::Relaxed);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    fn check_start(&self) -> Result<(), ApplyError> {
        if self.starts_compacted {
            let revision = self.next.revision;
            let oldest = self.log.read_stale(|store| store.summary().compacted);
            return Err(ApplyError::Compacted { revision, oldest });
        }
        Ok(())
    }

    /// Records whether the watcher is caught up, and which revision the backlog must keep for it.
    fn set_caught_up(&mut self, is_caught_up: bool) {
        self.is_caught_up = is_caught_up;
        let reading = self.gap.as_ref().map_or(self.next.revision, |gap| gap.end);
        self.signal.reading.store(if is_caught_up { 0 } else { reading }, Ordering::Release);
    }

    /// Skips to `next`, which another watcher of the same keys has reached from this position.
    /// `bytes` is the size of the events in between.
    pub fn follow(&mut self, next: WatchPosition, bytes: usize) -> Result<(), ApplyError> {
        self.check_start()?;
        let newest = self.log.read_stale(|store| {
            self.caller.authorize_at(store, Requirement::Read(&self.keys)).map(|()| store.summary().revision)
        })?;
        self.next = next;
        self.gap = None;
        self.watchers.pacer.spend(bytes);
        self.set_caught_up(next.revision > newest);
        Ok(())
    }

    /// Returns the watched range.
    pub fn keys(&self) -> &KeyRange<'static> {
        &self.keys
    }

    /// Returns the client that watches.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Waits until there may be new events.
    ///
    /// This method is cancel safe.
    pub async fn changed(&mut self) {
        poll_fn(|cx| self.poll_changed(cx)).await;
        if self.was_loading {
            self.until_loaded().await;
        }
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
            let interests = self.watchers.interests.lock();
            let signaled = self.signal.revision.swap(0, Ordering::AcqRel);
            let next = if signaled == 0 { interests.position } else { WatchPosition::start_of(signaled) };
            self.next = self.next.max(next);
            if signaled != 0 {
                self.is_caught_up = false;
                self.signal.reading.store(self.next.revision, Ordering::Release);
            }
        }
    }

    /// Returns the revision up to which the watcher has returned all changes.
    pub fn seen(&mut self) -> u64 {
        let next = self.position().revision;
        // A watcher may start in the future.
        (next - 1).min(self.log.read_stale(|store| store.summary().revision))
    }

    /// Returns the position of the next change to read.
    pub fn position(&mut self) -> WatchPosition {
        self.skip_unrelated_changes();
        self.next
    }
}

fn event(change: &Change<'_>, number: usize) -> Event {
    let key = Bytes::copy_from_slice(change.key);
    Event { revision: change.revision, number, key, after: change.after.read(), before: change.before.read() }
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
mod tests;
