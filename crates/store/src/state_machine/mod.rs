//! Connects the store to the log: the implementation of [`StateMachine`].

mod backlog;
mod claims;
mod content;
mod copies;
mod format;
mod lists;

use std::io::Read;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;

use raftkv_base::blocking;
use raftkv_log::{Entry, Error, LogPosition, Space, StateMachine, Timestamp, WriteSnapshot};
use tokio::sync::watch;

use self::backlog::WatchBacklog;
pub(crate) use self::claims::Claims;
use self::content::Content;
pub use self::content::Loading;
pub use self::copies::SnapshotCopies;
use self::lists::Lists;
pub(crate) use self::lists::{ListAborted, ListCursor};
use crate::clocks::StoreInstant;
use crate::command::{Command, DecodeError, Envelope, FORMAT};
use crate::state::{Auth, Defragmentation, EntryHeader, Results, State, Summary, check_snapshot, read_snapshot};

const LOADED: &str = "only the readers of a running member see a store that is loading";

/// A member's store: the replicated [`State`], and local data that no command reads.
#[derive(Debug, Clone)]
pub struct Store {
    content: Content,
    /// Changes that have left the history, but that a local watcher still needs.
    pub(crate) backlog: Arc<WatchBacklog>,
    /// The long lists in progress.
    pub(crate) lists: Arc<Lists>,
    /// The snapshots and backups in progress.
    pub(crate) copies: Arc<SnapshotCopies>,
    /// Keys that are reserved for the next attempt of a script.
    pub(crate) claims: Arc<Claims>,
    /// When the leader must next write an entry to advance the clock: [`State::next_clock_entry`].
    /// Receivers wake only when that time becomes earlier.
    pub(crate) next_clock_entry: watch::Sender<Option<StoreInstant>>,
    pub(crate) last_change: LastChange,
}

/// The last entry that has changed a key or compacted the history.
///
/// A snapshot that includes this entry counts as up to date. The last log index would not do,
/// because even the log of an idle cluster keeps growing: elections, logins and lease renewals all
/// add entries.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LastChange {
    /// The index of that entry, or of the snapshot that was loaded after it.
    pub index: u64,
    revision: u64,
    explicitly_compacted: u64,
}

impl LastChange {
    fn at(state: &State) -> Self {
        let explicitly_compacted = state.explicitly_compacted();
        LastChange { index: state.applied(), revision: state.revision(), explicitly_compacted }
    }

    /// Checks the state after an entry.
    fn update(&mut self, state: &State) {
        if state.revision() != self.revision || state.explicitly_compacted() != self.explicitly_compacted {
            *self = LastChange::at(state);
        }
    }
}

impl From<State> for Store {
    fn from(state: State) -> Self {
        let next_clock_entry = watch::Sender::new(state.next_clock_entry());
        Store {
            last_change: LastChange::at(&state),
            content: Content::Loaded(state),
            backlog: Arc::default(),
            lists: Arc::default(),
            copies: Arc::default(),
            claims: Arc::default(),
            next_clock_entry,
        }
    }
}

impl Store {
    /// Returns the state, which is equal on all members that have applied the same entries.
    pub fn loaded(&self) -> Result<&State, Loading> {
        match &self.content {
            Content::Loaded(state) => Ok(state),
            Content::Loading { .. } => Err(Loading),
        }
    }

    /// Like [`Store::loaded`], to change the state.
    pub fn loaded_mut(&mut self) -> Result<&mut State, Loading> {
        self.content.loaded_mut()
    }

    /// Returns the state of a store that is known not to be loading, such as the store of an
    /// offline tool.
    pub fn expect_loaded(&self) -> &State {
        self.loaded().expect(LOADED)
    }

    /// Like [`Store::expect_loaded`], to change the state.
    pub fn expect_loaded_mut(&mut self) -> &mut State {
        self.loaded_mut().expect(LOADED)
    }

    /// Returns the position and the size of the last complete state.
    #[inline]
    pub fn summary(&self) -> Summary {
        match &self.content {
            Content::Loaded(state) => state.summary(),
            Content::Loading { summary, .. } => *summary,
        }
    }

    /// Returns the users, roles and tokens of the last complete state.
    pub fn auth(&self) -> &Auth {
        match &self.content {
            Content::Loaded(state) => state.auth(),
            Content::Loading { auth, .. } => auth,
        }
    }

    /// Returns the record of scheduled backups in the last complete state.
    pub fn backup_record(&self) -> &str {
        match &self.content {
            Content::Loaded(state) => state.backup_record(),
            Content::Loading { backup_record, .. } => backup_record,
        }
    }

    /// Returns the state for the applier, and the observer of its history.
    fn for_apply(&mut self) -> (&mut State, (&WatchBacklog, &Lists)) {
        (self.content.loaded_mut().expect(LOADED), (&*self.backlog, &*self.lists))
    }

    /// Frees the memory that deletions have left fragmented, in one step. A running member uses
    /// [`Service::defragment`](crate::Service::defragment) instead.
    pub fn defragment_at_once(&mut self) {
        self.expect_loaded_mut().defragment(&mut Defragmentation::default(), usize::MAX);
    }
}

impl StateMachine for Store {
    type Command<'a> = Envelope<'a>;
    type Output = Results;

    fn newest_format() -> u32 {
        format::newest().into()
    }

    fn initial(index: u64) -> Self {
        State::bootstrapped(index).into()
    }

    fn decode(bytes: &[u8]) -> Result<Envelope<'_>, Error> {
        match *bytes {
            [number, ..] if number > format::newest() => Err(DecodeError::NewerFormat(number).into()),
            _ => Ok(Envelope::decode(bytes)?),
        }
    }

    fn format(bytes: &[u8]) -> Option<u32> {
        let number = *bytes.first()?;
        (FORMAT..=format::newest()).contains(&number).then_some(number.into())
    }

    fn space(bytes: &[u8]) -> Space {
        Envelope::decode(bytes).map_or(Space::Takes, |envelope| envelope.space())
    }

    /// Returns a copy for a slow entry, which the log then applies on another thread.
    fn copy_for(&self, entry: &Entry<'_>, envelopes: &[Envelope<'_>]) -> Option<Self> {
        let log_time = entry.time()?;
        let is_slow = self.expect_loaded().is_slow(entry.position.term, log_time, envelopes);
        if is_slow { Some(self.clone()) } else { None }
    }

    fn before_entry(&mut self, entry: &Entry<'_>, envelopes: &[Envelope<'_>]) {
        let (state, observer) = self.for_apply();
        let header = EntryHeader {
            position: entry.position,
            time: entry.time(),
            is_transferred: entry.is_transferred(),
            log_hash: entry.chain_hash(state.log_hash()),
        };
        state.before_entry(&header, envelopes, &observer);
    }

    fn apply(&mut self, position: LogPosition, envelope: Envelope<'_>, _: Timestamp) -> Results {
        let (state, observer) = self.for_apply();
        let results = state.apply(position, &envelope, &observer);
        if let [Command::Script(first), ..] = &envelope.commands[..] {
            self.claims.on_applied(first.claim, &envelope.commands, &results);
        }
        results
    }

    fn after_entry(&mut self) {
        let (state, observer) = self.for_apply();
        state.after_entry(&observer);
        let next = state.next_clock_entry();
        self.next_clock_entry.send_if_modified(|known| {
            let previous = mem::replace(known, next);
            next.is_some_and(|next| previous.is_none_or(|previous| next < previous))
        });
        self.last_change.update(self.content.loaded_mut().expect(LOADED));
    }

    /// The content hash covers only keys. The log hash covers all commands, and therefore also the
    /// users and leases that they have created.
    fn state_hash(&self) -> u64 {
        let state = self.expect_loaded();
        state.content_hash() ^ state.log_hash().wrapping_add(state.revision())
    }

    fn size_bytes(&self) -> u64 {
        self.expect_loaded().size_bytes()
    }

    fn history_bytes(&self) -> u64 {
        self.expect_loaded().history_memory_bytes()
    }

    fn restricts_joins(&self) -> bool {
        self.auth().is_enabled()
    }

    fn last_entry_time(&self) -> Timestamp {
        self.expect_loaded().log_time()
    }

    fn unload(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let state = self.expect_loaded().clone();
        self.content = Content::loading(&state);
        let backlog = mem::take(&mut self.backlog);
        let lists = self.lists.clone();
        let copies = self.copies.clone();
        Box::pin(async move {
            blocking::drop_later(backlog);
            lists.abort_all();
            content::free(state, copies).await;
        })
    }

    /// Carries over what the service's tasks share with the `old` store when a snapshot replaces
    /// it.
    fn on_replace(&mut self, old: &Self) {
        old.next_clock_entry.send_replace(self.expect_loaded().next_clock_entry());
        self.copies = old.copies.clone();
        self.claims = old.claims.clone();
        self.next_clock_entry = old.next_clock_entry.clone();
    }

    fn snapshot(&self) -> WriteSnapshot {
        let copy = self.copies.add(self.expect_loaded().clone());
        Box::new(move |out| {
            // `after_entry` may have left large chunks above the limit. No watcher reads this copy,
            // so the observer is `()`.
            copy.with(|state| state.shorten_history(usize::MAX, &()))?;
            copy.write(out)
        })
    }

    fn restore(index: u64, data: &mut dyn Read) -> Result<Self, Error> {
        let state = read_snapshot(data)?;
        check_index(state.applied(), index)?;
        if state.format() > format::newest() {
            return Err(DecodeError::NewerFormat(state.format()).into());
        }
        Ok(state.into())
    }

    fn check_snapshot(index: u64, data: &mut dyn Read) -> Result<(), Error> {
        check_index(check_snapshot(data)?, index)
    }
}

/// Checks that the state in a snapshot belongs to the snapshot's log index.
fn check_index(applied: u64, index: u64) -> Result<(), Error> {
    if applied == index {
        Ok(())
    } else {
        Err(format!("the snapshot's data is from log index {applied}, but index {index} was expected").into())
    }
}

#[cfg(test)]
mod tests;
