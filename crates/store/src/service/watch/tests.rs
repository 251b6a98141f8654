use std::borrow::Cow;
use std::pin::pin;
use std::task::{Wake, Waker};

use raftkv_channels::{Commit, Leadership, Payload, RequestId};
use raftkv_interleavings::{block_on, explore, spawn};
use raftkv_log::MemberId;
use raftkv_log::testing::Applier;
use tokio::sync::{mpsc, watch};
use tokio::task::yield_now;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::command::{Block, Command, Envelope, LeaseOption, Op};
use crate::state::{Results, State};

fn text(text: &'static str) -> Cow<'static, [u8]> {
    text.as_bytes().into()
}

struct Fixture {
    applier: Applier<Store>,
    log: Handle<Store>,
    watchers: Arc<Watchers>,
}

impl Fixture {
    /// Returns an empty store without a dispatcher.
    fn new() -> Self {
        let applier = Applier::new(Store::from(State::bootstrapped(1)));
        let (requests, _) = mpsc::channel(1);
        let (_, leadership) = watch::channel(Leadership::default());
        let log = Handle::new(requests, leadership, applier.view(), Vec::new());
        Fixture { applier, log, watchers: Arc::default() }
    }

    /// Returns an empty store with a running dispatcher.
    async fn start() -> Self {
        let store = Fixture::new();
        let (of_dispatcher, watched) = (store.log.clone(), store.watchers.clone());
        tokio::spawn(async move {
            tokio::join!(dispatch(&of_dispatcher, &watched), release_backlog(&of_dispatcher, &watched))
        });
        yield_now().await;
        store
    }

    fn watch_from(&self, keys: KeyRange<'static>, next: WatchPosition) -> Watcher {
        Watcher::new(self.log.clone(), self.watchers.clone(), keys, next, crate::testing::caller())
    }

    /// Returns a watcher that has seen all changes.
    fn watch(&self, keys: KeyRange<'static>) -> Watcher {
        let next = WatchPosition::start_of(self.log.read_stale(|store| store.summary().revision) + 1);
        let mut watcher = self.watch_from(keys, next);
        assert_eq!(watcher.read().unwrap().events, []);
        watcher
    }

    /// Applies the next entry, and returns the store's revision.
    fn append<'a>(&self, envelope: impl Into<Envelope<'a>>) -> u64 {
        self.apply(self.log.read_stale(|store| store.summary().applied) + 1, envelope);
        self.log.read_stale(|store| store.summary().revision)
    }

    fn delete(&self, keys: KeyRange<'_>) {
        let deletion = Command::Txn(vec![Block { then: vec![Op::Delete { keys, prev: false }], ..Block::default() }]);
        self.append(Envelope { is_long: true, ..deletion.into() });
    }

    /// Writes another key until the history has dropped all earlier changes.
    fn flood(&self) {
        let (value, revision) = (vec![7; 1 << 20], self.log.read_stale(|store| store.summary().revision));
        while self.log.read_stale(|store| store.summary().compacted) <= revision + 1 {
            self.append(Command::Put { key: b"busy", value: &value });
        }
    }

    fn put(&self, index: u64, key: &[u8]) {
        self.apply(index, Command::Put { key, value: b"v" });
    }

    fn apply<'a>(&self, index: u64, envelope: impl Into<Envelope<'a>>) {
        let request = RequestId { node: MemberId(1), boot: 1, counter: index };
        let payload = Payload::one(request, envelope.into().encode().unwrap());
        self.applier
            .apply([Commit::<Results>::Apply {
                position: raftkv_log::LogPosition { index, term: 1 },
                payload,
                replies: vec![None],
            }])
            .unwrap();
    }
}

/// Reads until the watcher is caught up, and returns the number of events.
fn count_events(watcher: &mut Watcher) -> Result<usize, ApplyError> {
    let mut count = watcher.read()?.events.len();
    while !watcher.is_caught_up {
        count += watcher.read()?.events.len();
    }
    Ok(count)
}

#[tokio::test]
async fn revisions_are_merged_only_while_far_behind() {
    let store = Fixture::new();
    let mut watcher = store.watch(KeyRange::ALL);
    for _ in 0..BEHIND_REVISIONS + 10 {
        store.append(Command::Put { key: b"a", value: b"v" });
    }
    watcher.set_caught_up(false);
    let counts = [(); 3].map(|()| watcher.read_revision(u64::MAX).unwrap().events.len());
    assert_eq!(counts, [11, 1, 1]);
}

#[tokio::test]
async fn change_wakes_watchers_of_its_key_only() {
    let store = Fixture::start().await;
    let between = |start: &'static str, end: &'static str| KeyRange::Span { start: text(start), end: Some(text(end)) };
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
    let interests = store.watchers.interests.lock();
    assert!(interests.ranges.is_empty());
}

/// The dispatcher gets all changes in one batch. Later changes have smaller keys.
#[test]
fn batch_wakes_each_watcher_for_its_first_change() {
    let store = Fixture::new();
    let watchers =
        [(90, 100), (0, 3), (0, 90)].map(|(start, end)| store.watch(KeyRange::between(vec![start], Some(vec![end]))));
    for key in (0..100).rev() {
        store.append(Command::Put { key: &[key], value: b"v" });
    }
    dispatch_some(&store.log, &store.watchers);
    assert_eq!(watchers.map(|mut watcher| count_events(&mut watcher)), [Ok(10), Ok(3), Ok(90)]);
}

/// A client resumes its watch of one key after many writes of others, and one large deletion.
#[tokio::test]
async fn watcher_skips_changes_of_other_keys() {
    let store = Fixture::start().await;
    let keys = 30 * CHANGES_MAX.get() as u64;
    (0..keys).for_each(|number| store.put(2 + number, &number.to_be_bytes()));
    store.delete(KeyRange::ALL);
    let own = keys * 2 / 3;
    let mut watcher = store.watch_from(KeyRange::One(own.to_be_bytes().to_vec().into()), WatchPosition::start_of(1));
    let events = (0..12).flat_map(|_| watcher.read().unwrap().events);
    let positions = Vec::from_iter(events.map(|event| (event.revision, event.number as u64)));
    assert_eq!((positions, watcher.is_caught_up), (vec![(2 + own, 1), (2 + keys, own + 1)], true));
}

/// The applier, the dispatcher and the member's first watcher each have a thread.
#[test]
fn race_with_dispatcher_loses_no_event() {
    explore(|| {
        let (store, stop) = (Arc::new(Fixture::new()), CancellationToken::new());
        let (log, watchers, stopped) = (store.log.clone(), store.watchers.clone(), stop.clone());
        spawn(move || block_on(stopped.run_until_cancelled(dispatch(&log, &watchers))));
        let mut watcher = store.watch(KeyRange::One(text("a")));
        let written = store.clone();
        spawn(move || (2..=3).for_each(|index| written.put(index, b"a")));

        let mut revisions = Vec::new();
        while revisions.last() != Some(&3) {
            block_on(watcher.changed());
            revisions.extend(watcher.read().unwrap().events.iter().map(|event| event.revision));
        }
        stop.cancel();
        assert_eq!(revisions, [2, 3]);
    });
}

/// The history may forget changes that do not concern the watcher.
#[tokio::test]
async fn quiet_watcher_survives_compaction() {
    let store = Fixture::start().await;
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

/// The changes leave the history before the dispatcher has seen them.
#[tokio::test(start_paused = true)]
async fn connected_watchers_get_a_deletion_larger_than_the_history() {
    let (store, value) = (Fixture::start().await, vec![7; 1 << 20]);
    for key in 0..40 {
        store.append(Command::Put { key: &[b'a', key], value: &value });
    }
    let mut watchers = ["a", "c"].map(|prefix| store.watch(KeyRange::Prefix(text(prefix))));
    store.delete(KeyRange::Prefix(text("a")));
    let revision = [b"b", b"c"].map(|key| store.append(Command::Put { key, value: b"v" }))[0];
    assert_eq!(store.log.read_stale(|store| store.summary().compacted), revision);
    sleep(2 * RELEASE_INTERVAL).await;
    assert!(watchers[0].signal.account.bytes() > 40 << 20, "the backlog counts toward the slowest watcher");
    assert_eq!(watchers.each_mut().map(count_events), [Ok(40), Ok(1)]);
    sleep(2 * RELEASE_INTERVAL).await;
    assert_eq!(store.log.read_stale(|state| state.backlog.bytes()), 0);
    assert_eq!(watchers[0].signal.account.bytes(), watchers[1].signal.account.bytes());
}

#[tokio::test]
async fn watch_resumes_below_the_history_only_if_it_has_missed_nothing() {
    let store = Fixture::start().await;
    let put = |key: &str| store.append(Command::Put { key: key.as_bytes(), value: b"v" });
    for number in 0..2 * CHANGES_MAX.get() {
        put(&format!("quiet/{number}"));
        put(&format!("written/{number}"));
    }
    let from = WatchPosition::start_of(["deleted/1", "later/1", "twice/1"].map(put)[2] + 1);
    store.delete(KeyRange::Prefix(text("deleted/")));
    put("written/999");
    put("twice/1");
    put("brief/1");
    store.delete(KeyRange::Prefix(text("brief/")));
    store.flood();
    put("later/1");
    put("twice/1");
    for number in 0..30_000 {
        put(&format!("later/new/{number}"));
    }
    let resume = |prefix| count_events(&mut store.watch_from(KeyRange::Prefix(text(prefix)), from)).ok();
    assert_eq!(["quiet/", "absent/", "later/"].map(resume), [Some(0), Some(0), Some(30_001)]);
    assert_eq!(["written/", "deleted/", "twice/", "brief/"].map(resume), [None; 4]);
    assert_eq!(store.watchers.canceled(), 4);
    store.append(Command::Compact { revision: from.revision + 1 });
    assert_eq!(resume("quiet/"), None, "an explicit compaction always counts");
}

#[tokio::test]
async fn stalled_watcher_ends_when_the_backlog_is_full() {
    let store = Fixture::start().await;
    let account = raftkv_memory_budget::Budget::new(4 << 20).open();
    let watch = |key| {
        let (keys, from) = (KeyRange::One(text(key)), WatchPosition::start_of(2));
        let mut watcher = Watcher::new(
            store.log.clone(),
            store.watchers.clone(),
            keys,
            from,
            Caller { account: account.clone(), ..crate::testing::caller() },
        );
        assert_eq!(count_events(&mut watcher), Ok(0));
        watcher
    };
    let (mut stalled, mut quiet) = (watch("a"), watch("b"));
    store.put(2, b"a");
    (0..2).for_each(|_| store.flood());
    assert!(store.log.read_stale(|state| state.backlog.bytes()) <= 2 << 20);
    timeout(Duration::from_secs(20), stalled.changed()).await.expect("the watcher is woken");
    assert!(matches!(count_events(&mut stalled), Err(ApplyError::Compacted { revision: 2, .. })));
    assert_eq!(count_events(&mut quiet), Ok(0));
}

/// The state is locked while a watcher reads.
#[tokio::test]
async fn watcher_reads_limited_number_of_changes() {
    let store = Fixture::start().await;
    (0..2 * CHANGES_MAX.get() as u64).for_each(|number| store.put(2 + number, b"b"));
    let mut watcher = store.watch_from(KeyRange::One(text("b")), WatchPosition::start_of(2));
    assert_eq!(watcher.read().unwrap().events.len(), CHANGES_MAX.get());
}

/// A slow watcher would otherwise get a thousand large values at once.
#[tokio::test]
async fn events_come_in_limited_chunks() {
    let store = Fixture::start().await;
    let value = vec![7; EVENTS_BYTES_MAX.get() / 2];
    (2..12).for_each(|index| store.apply(index, Command::Put { key: &[index as u8], value: &value }));
    let keys = KeyRange::ALL;
    let mut watcher = store.watch_from(keys, WatchPosition::start_of(2));
    assert_eq!([(); 5].map(|()| watcher.read().unwrap().events.len()), [2; 5]);
}

#[tokio::test]
async fn events_of_one_revision_come_in_order() {
    let store = Fixture::start().await;
    let value: Cow<'_, [u8]> = vec![7; EVENTS_BYTES_MAX.get() / 2].into();
    let put = |key: &'static str| Op::Put {
        key: text(key),
        value: Some(value.clone()),
        lease: LeaseOption::None,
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
    let store = Fixture::start().await;
    let keys = KeyRange::One(text("a"));
    let watch = || store.watch_from(keys.clone(), WatchPosition::start_of(2));
    let mut first = watch();
    store.put(2, b"a");
    first.read().unwrap();
    store.put(3, b"a");
    yield_now().await;
    let mut second = watch();
    second.follow(first.next, 0).unwrap();
    timeout(Duration::from_secs(20), second.changed()).await.expect("there is another change");
    assert_eq!(second.read().unwrap().events.len(), 1);
}

/// The dispatcher has not seen the change yet when the second watcher arrives.
#[tokio::test]
async fn new_watcher_does_not_hide_changes_from_others() {
    let store = Fixture::start().await;
    let mut first = store.watch(KeyRange::One(text("a")));
    yield_now().await;
    store.put(2, b"a");
    let _second = store.watch(KeyRange::One(text("b")));
    timeout(Duration::from_secs(20), first.changed()).await.expect("the change wakes the watcher");
    assert_eq!(first.read().unwrap().events.len(), 1);
}

#[tokio::test]
async fn watcher_reports_progress_up_to_a_revision() {
    let store = Fixture::start().await;
    (2..=5).for_each(|index| store.put(index, b"key"));
    let mut watcher = store.watch_from(KeyRange::ALL, WatchPosition::start_of(2));
    let events = watcher.read_until(3).unwrap().events;
    assert_eq!(Vec::from_iter(events.iter().map(Event::size_bytes)), [4, 5]);
    assert_eq!(events[1].position(), WatchPosition { revision: 3, offset: 1 });
    assert_eq!(watcher.seen(), 3);
    for (next, seen, is_caught_up) in [(5, 4, false), (6, 5, true), (9, 5, true)] {
        watcher.follow(WatchPosition::start_of(next), 0).unwrap();
        assert_eq!((watcher.seen(), watcher.is_caught_up), (seen, is_caught_up));
    }
}

#[tokio::test]
async fn watch_starts_at_a_compaction_but_not_below() {
    let store = Fixture::start().await;
    (2..=4).for_each(|index| store.put(index, b"a"));
    store.append(Envelope { is_long: true, ..Command::Compact { revision: 3 }.into() });
    let [mut below, mut at] = [2, 3].map(|from| store.watch_from(KeyRange::ALL, WatchPosition::start_of(from)));
    assert_eq!(count_events(&mut at), Ok(2));
    assert_eq!(below.follow(at.position(), 0), Err(ApplyError::Compacted { revision: 2, oldest: 3 }));
}

#[tokio::test(start_paused = true)]
async fn idle_watcher_ends_when_auth_is_enabled() {
    let store = Fixture::start().await;
    let mut watcher = store.watch(KeyRange::ALL);
    store.append(Command::Auth(crate::AuthChange::Bootstrap.into()));
    timeout(Duration::from_secs(20), watcher.changed()).await.expect("the change wakes the watcher");
    let denied = ApplyError::Denied(crate::Denial::NoCredentials);
    assert_eq!(watcher.read(), Err(denied));
    assert_eq!(watcher.follow(WatchPosition::start_of(2), 0), Err(denied));
}

#[tokio::test]
async fn watcher_is_counted_and_charged_until_dropped() {
    let store = Fixture::start().await;
    let watcher = store.watch(KeyRange::One(text("key")));
    let account = watcher.caller.account.clone();
    let (charged, range_bytes) = (account.bytes(), size_bytes(watcher.keys()) as usize);
    assert_eq!(store.watchers.count(), 1);
    drop(watcher);
    assert_eq!((store.watchers.count(), charged - account.bytes()), (0, 1024 + 3 * range_bytes));
}

#[tokio::test]
async fn other_clients_run_only_after_a_large_read() {
    for (changes, value_bytes, yields) in [(10, 1000, false), (1, 64 << 10, true), (600, 30, true)] {
        let (store, value) = (Fixture::start().await, vec![7; value_bytes]);
        let mut watcher = store.watch_from(KeyRange::ALL, WatchPosition::start_of(2));
        for _ in 0..changes {
            store.append(Command::Put { key: b"k", value: &value });
        }
        watcher.read().unwrap();
        let other = tokio::spawn(async {});
        watcher.wait_for_turn().await;
        assert_eq!(other.is_finished(), yields, "{changes} changes");
    }
}

#[tokio::test]
async fn log_knows_whether_any_watcher_is_left() {
    let fixture = Fixture::start().await;
    for watcher in [fixture.watch(KeyRange::ALL), fixture.watch(KeyRange::ALL)] {
        assert!(fixture.log.has_watchers());
        drop(watcher);
    }
    assert!(!fixture.log.has_watchers());
}

/// Applies a write whenever it is woken, like a client that is faster than the dispatcher.
struct FastWriter(Arc<Fixture>);

impl Wake for FastWriter {
    fn wake(self: Arc<Self>) {
        let revision = self.0.log.read_stale(|store| store.summary().revision);
        self.0.append(Command::Put { key: &revision.to_be_bytes(), value: b"" });
    }
}

/// The quota's monitor and the renewal of tokens run in the same task.
#[tokio::test]
async fn dispatcher_yields_while_writers_keep_it_busy() {
    let store = Arc::new(Fixture::new());
    let writer = Waker::from(Arc::new(FastWriter(store.clone())));
    let mut watchers =
        Vec::from_iter((1..20u64).map(|key| store.watch(KeyRange::One(key.to_be_bytes().to_vec().into()))));
    for watcher in &mut watchers {
        assert!(watcher.poll_changed(&mut Context::from_waker(&writer)).is_pending());
    }
    let mut dispatcher = pin!(dispatch(&store.log, &store.watchers));
    let mut run_turn = || {
        assert!(dispatcher.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        store.log.read_stale(|store| store.summary().revision)
    };
    assert_eq!(run_turn(), 1);
    writer.wake_by_ref();
    assert_eq!([(); 3].map(|()| run_turn()), [3, 4, 5]);
}
