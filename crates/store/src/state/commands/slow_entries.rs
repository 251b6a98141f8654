//! Detects log entries that take long to apply.
//!
//! Readers wait while the applier changes the store. So the applier runs a slow entry on a copy of
//! the state, and clients keep reading the current state until the copy replaces it.

use raftkv_base::rare_paths::Threshold;
use raftkv_log::Timestamp;

use crate::command::{Command, Envelope};
use crate::state::State;

/// An entry that changes more keys is slow. This many take about a millisecond.
const KEYS_MAX: Threshold = Threshold { normal: 500, tiny: 2 };

impl State {
    /// Returns whether an entry with this time and these envelopes is slow.
    ///
    /// An *envelope* holds commands that were proposed together. A *long* one has a higher work
    /// limit, so it always counts as slow.
    pub(crate) fn is_slow(&self, log_time: Timestamp, envelopes: &[Envelope<'_>]) -> bool {
        let now = self.time_at(log_time).clock_millis;
        let has_overdue = self.leases.deadlines().has_overdue(now);
        let expired = if has_overdue { self.leases.overdue(now).take(KEYS_MAX.get() + 1).count() } else { 0 };
        let commands = envelopes.iter().flat_map(|envelope| &envelope.commands);
        let affected: usize = commands.map(|command| self.affected(command)).sum();
        let has_long_envelope = envelopes.iter().any(|envelope| envelope.is_long);
        // If the history still exceeds its limit, the last entry has left a large chunk to free.
        has_long_envelope || expired + affected > KEYS_MAX.get() || self.must_drop_changes()
    }

    /// Estimates how many keys and leases a command changes. The work limit keeps an ordinary
    /// command from changing many more keys than it has operations.
    fn affected(&self, command: &Command<'_>) -> usize {
        match *command {
            // Plain puts are fast, and an entry has at most a few thousand.
            Command::Put { .. } => 0,
            // One change may concern all users, or all their tokens.
            Command::Auth(_) => self.auth.users.len() + self.auth.tokens.len(),
            Command::Txn(_)
            | Command::Compact { .. }
            | Command::Grant { .. }
            | Command::Revoke { .. }
            | Command::Renew { .. }
            | Command::Script(_)
            | Command::Settings { .. }
            | Command::Alarm { .. }
            | Command::IssueToken(_)
            | Command::RenewTokens(_)
            | Command::RecordBackup { .. }
            | Command::RevokeToken(_) => command.operations(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Block, KeyRange, LeaseOption, Op};
    use crate::state::history::FREED_INLINE_CHANGES_MAX;
    use crate::state::{read_snapshot, write_snapshot};

    const MANY: u64 = KEYS_MAX.normal as u64 + 1;

    fn long(command: Command<'_>) -> Envelope<'_> {
        Envelope { is_long: true, ..command.into() }
    }

    fn txn(op: Op<'_>) -> Command<'_> {
        Command::Txn(vec![Block { then: vec![op], ..Block::default() }])
    }

    fn delete(keys: KeyRange<'_>) -> Command<'_> {
        txn(Op::Delete { keys, prev: false })
    }

    #[test]
    fn command_with_many_keys_is_slow() {
        let mut state = State::bootstrapped(1);
        state.apply_one(Command::Grant { lease: 7, ttl_millis: 1000 });
        for number in 0..MANY {
            let key = number.to_be_bytes().to_vec().into();
            let value = Some(b"v"[..].into());
            state.apply_one(txn(Op::Put { key, value, lease: LeaseOption::Lease(7), prev: false }));
        }
        let deadline = state.log_time().after(1000);
        let tick = [Envelope::default()];
        assert!(!state.is_slow(deadline, &tick) && state.is_slow(deadline.after(1), &tick));
        let adds = |count| {
            Command::Txn(vec![Block { then: vec![Op::Add { key: b"n".into(), by: 1 }; count], ..Block::default() }])
        };
        for slow in [long(delete(KeyRange::ALL)), adds(KEYS_MAX.get() + 1).into()] {
            assert!(state.is_slow(deadline, std::slice::from_ref(&slow)), "{slow:?}");
        }
        for short in [Command::Put { key: b"k", value: b"v" }, delete(KeyRange::ALL), adds(KEYS_MAX.get())] {
            assert!(!state.is_slow(deadline, &[short.clone().into()]), "{short:?}");
        }
    }

    /// Dropping a large deletion from the history is slow, too.
    #[test]
    fn large_history_drop_waits_for_next_write() {
        let mut state = State::bootstrapped(1);
        let value = [7; 4000];
        state.apply_one(Command::Settings { history_bytes_max: 0 });
        for number in 0..=FREED_INLINE_CHANGES_MAX.get() as u64 {
            state.apply_one(Command::Put { key: &number.to_be_bytes(), value: &value });
        }
        state.apply_one(long(delete(KeyRange::ALL)));
        let put = Command::Put { key: b"a", value: b"1" };
        let deletion = state.revision();
        // Whether the history still has the deletion, and whether the next write takes long.
        let mut next_write = || {
            state.apply_one(put.clone());
            (state.compacted() <= deletion, state.is_slow(state.log_time(), &[put.clone().into()]))
        };
        assert_eq!([next_write(), next_write()], [(true, true), (false, false)]);
        assert!(!state.knows(&0_u64.to_be_bytes()));
        let mut data = Vec::new();
        write_snapshot(&state, &mut data).unwrap();
        assert!(read_snapshot(&data[..]).unwrap() == state, "all members keep the same history");
    }
}
