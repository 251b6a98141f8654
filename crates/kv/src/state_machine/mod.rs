//! Connects the store to the log: the implementation of [`StateMachine`].

mod backlog;
mod conflicts;

use std::io::Read;
use std::ops::Deref;
use std::sync::Arc;

use raftkv_log::{Entry, Error, LogPosition, Space, StateMachine, WriteSnapshot};

use self::backlog::Backlog;
use self::conflicts::Conflicts;
use crate::command::{Envelope, FORMAT};
use crate::store::{Chunk, Observer, Results, State, read_snapshot, write_snapshot};

/// A member's store: the replicated [`State`], and what only this member keeps beside it.
#[derive(Debug, Clone)]
pub struct Store {
    /// Equal on all members that have applied the same entries.
    pub state: State,
    pub(crate) local: Arc<Local>,
}

/// Differs between members. No command reads it.
#[derive(Debug, Default)]
pub(crate) struct Local {
    pub backlog: Backlog,
    pub conflicts: Conflicts,
}

impl Observer for Local {
    fn on_dropped(&self, chunks: &[Arc<Chunk>]) {
        self.backlog.offer(chunks);
    }

    fn on_conflict(&self, key: &[u8]) {
        self.conflicts.record(key);
    }
}

impl From<State> for Store {
    fn from(state: State) -> Self {
        Store { state, local: Arc::default() }
    }
}

impl Deref for Store {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl StateMachine for Store {
    type Command<'a> = Envelope<'a>;
    type Output = Results;

    const FORMAT: u32 = FORMAT as u32;

    fn initial(index: u64) -> Self {
        State::bootstrapped(index).into()
    }

    fn decode(bytes: &[u8]) -> Result<Envelope<'_>, Error> {
        Ok(Envelope::decode(bytes)?)
    }

    fn format(bytes: &[u8]) -> Option<u32> {
        (bytes.first() == Some(&FORMAT)).then_some(Self::FORMAT)
    }

    fn space(bytes: &[u8]) -> Space {
        Envelope::decode(bytes).map_or(Space::Takes, |envelope| envelope.space())
    }

    fn copy_for(&self, envelopes: &[Envelope<'_>]) -> Option<Self> {
        self.state.is_slow(envelopes).then(|| self.clone())
    }

    fn before_entry(&mut self, entry: &Entry<'_>, envelopes: &[Envelope<'_>]) {
        self.state.before_entry(entry, envelopes, &*self.local);
    }

    fn apply(&mut self, position: LogPosition, envelope: Envelope<'_>) -> Results {
        self.state.apply(position, &envelope, &*self.local)
    }

    fn after_entry(&mut self) {
        self.state.after_entry(&*self.local);
    }

    fn snapshot(&self) -> WriteSnapshot {
        let mut state = self.state.clone();
        Box::new(move |out| {
            state.shorten_history(usize::MAX, &());
            write_snapshot(&state, out)
        })
    }

    fn restore(index: u64, data: &mut dyn Read) -> Result<Self, Error> {
        let state = read_snapshot(data)?;
        if state.applied() != index {
            return Err(format!("the snapshot holds the state at {}", state.applied()).into());
        }
        Ok(state.into())
    }
}

#[cfg(test)]
mod tests;
