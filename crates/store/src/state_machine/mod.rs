//! Connects the store to the log: the implementation of [`StateMachine`].

mod backlog;
mod claims;
mod copies;
mod lists;

use std::io::Read;
use std::ops::Deref;
use std::sync::Arc;

use raftkv_log::{Entry, Error, LogPosition, Space, StateMachine, Timestamp, WriteSnapshot};
use tokio::sync::watch;

use self::backlog::Backlog;
pub(crate) use self::claims::Claims;
pub use self::copies::SnapshotCopies;
use self::lists::Lists;
pub(crate) use self::lists::{ListAborted, ListCursor};
use crate::command::{Command, Envelope, FORMAT};
use crate::state::{Defragmentation, Results, State, check_snapshot, read_snapshot};

/// A member's store: the replicated [`State`], and local data that no command reads.
#[derive(Debug, Clone)]
pub struct Store {
    /// Equal on all members that have applied the same entries.
    pub state: State,
    /// Changes that have left the history, but that a local watcher still needs.
    pub(crate) backlog: Arc<Backlog>,
    /// The long lists in progress.
    pub(crate) lists: Arc<Lists>,
    /// The snapshots and backups in progress.
    pub(crate) copies: Arc<SnapshotCopies>,
    /// Keys that are reserved for the next attempt of a script.
    pub(crate) claims: Arc<Claims>,
    /// When the leader must next write an entry to advance the clock: [`State::next_tick_millis`].
    /// Receivers wake only when that time becomes earlier.
    pub(crate) next_tick: watch::Sender<Option<u64>>,
}

impl From<State> for Store {
    fn from(state: State) -> Self {
        let next_tick = watch::Sender::new(state.next_tick_millis());
        Store {
            state,
            backlog: Arc::default(),
            lists: Arc::default(),
            copies: Arc::default(),
            claims: Arc::default(),
            next_tick,
        }
    }
}

impl Deref for Store {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl Store {
    /// Frees the memory that deletions have left fragmented, in one step. A running member uses
    /// [`Service::defragment`](crate::Service::defragment) instead.
    pub fn defragment_at_once(&mut self) {
        self.state.defragment(&mut Defragmentation::default(), usize::MAX);
    }
}

impl StateMachine for Store {
    type Command<'a> = Envelope<'a>;
    type Output = Results;

    /// The newest command format that this version can apply.
    const FORMAT: u32 = FORMAT as u32;

    fn initial(index: u64) -> Self {
        State::bootstrapped(index).into()
    }

    fn decode(bytes: &[u8]) -> Result<Envelope<'_>, Error> {
        Ok(Envelope::decode(bytes)?)
    }

    fn format(bytes: &[u8]) -> Option<u32> {
        if bytes.first() == Some(&FORMAT) { Some(FORMAT.into()) } else { None }
    }

    fn space(bytes: &[u8]) -> Space {
        Envelope::decode(bytes).map_or(Space::Takes, |envelope| envelope.space())
    }

    /// Returns a copy for a slow entry, which the log then applies on another thread.
    fn copy_for(&self, entry: &Entry<'_>, envelopes: &[Envelope<'_>]) -> Option<Self> {
        let log_time = entry.time()?;
        if self.state.is_slow(log_time, envelopes) { Some(self.clone()) } else { None }
    }

    fn before_entry(&mut self, entry: &Entry<'_>, envelopes: &[Envelope<'_>]) {
        self.state.before_entry(entry, envelopes, &(&*self.backlog, &*self.lists));
    }

    fn apply(&mut self, position: LogPosition, envelope: Envelope<'_>) -> Results {
        let results = self.state.apply(position, &envelope, &(&*self.backlog, &*self.lists));
        if let [Command::Script(first), ..] = &envelope.commands[..] {
            self.claims.on_applied(first.claim, &envelope.commands, &results);
        }
        results
    }

    fn after_entry(&mut self) {
        self.state.after_entry(&(&*self.backlog, &*self.lists));
        let next = self.state.next_tick_millis();
        self.next_tick.send_if_modified(|known| {
            let previous = std::mem::replace(known, next);
            next.is_some_and(|next| previous.is_none_or(|previous| next < previous))
        });
    }

    /// The hash of the log covers the commands, and so the users and leases that they have created.
    fn state_hash(&self) -> u64 {
        self.content_hash() ^ self.log_hash().wrapping_add(self.revision())
    }

    fn size_bytes(&self) -> u64 {
        self.state.size_bytes()
    }

    fn history_bytes(&self) -> u64 {
        self.state.history_memory_bytes()
    }

    fn last_entry_time(&self) -> Timestamp {
        self.state.log_time()
    }

    /// Carries over what the service's tasks share with the `old` store when a snapshot replaces
    /// it.
    fn on_replace(&mut self, old: &Self) {
        old.next_tick.send_replace(self.state.next_tick_millis());
        old.lists.abort_all();
        self.copies = old.copies.clone();
        self.claims = old.claims.clone();
        self.next_tick = old.next_tick.clone();
    }

    fn snapshot(&self) -> WriteSnapshot {
        let copy = self.copies.add(self.state.clone());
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
        Ok(state.into())
    }

    fn check_snapshot(index: u64, data: &mut dyn Read) -> Result<(), Error> {
        check_index(check_snapshot(data)?, index)
    }
}

/// Checks that the state in a snapshot belongs to the snapshot's log index.
fn check_index(applied: u64, index: u64) -> Result<(), Error> {
    if applied == index { Ok(()) } else { Err(format!("the snapshot holds the state at {applied}").into()) }
}

#[cfg(test)]
mod tests;
