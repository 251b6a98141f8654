//! Detects slow writes. They are applied to a copy of the state, so that clients can still
//! read the current one.

use raftkv_log::Entry;

use super::state::State;
use crate::command::Command;

/// An entry that changes more keys is slow. This many take about a millisecond.
const KEYS_MAX: usize = 500;

impl State {
    /// Returns whether an entry is slow.
    pub(super) fn is_slow(&self, entry: &Entry<'_>) -> bool {
        let keys = entry.commands().map(|command| self.affected(command));
        keys.sum::<usize>() > KEYS_MAX || self.must_drop_changes()
    }

    /// Estimates the keys and leases that an encoded command changes. An ordinary command cannot do
    /// much more than it spells out, because of its work limit.
    fn affected(&self, command: &[u8]) -> usize {
        const ENOUGH: usize = KEYS_MAX + 1;
        if Command::is_put(command) {
            return 0;
        }
        match Command::decode(command) {
            Ok(Command::Long(_)) => ENOUGH,
            Ok(Command::As { command, .. }) => self.affected(command),
            // One change may concern all users, or all their tokens.
            Ok(Command::Auth(_)) => self.auth.users.len() + self.auth.tokens.len(),
            Ok(Command::Clock { applied, now_millis, .. }) => {
                let stored_results = self.stored_results.deadlines().affected(applied, now_millis);
                let tokens = self.auth.tokens.deadlines().affected(applied, now_millis);
                self.leases.affected(applied, now_millis).chain(stored_results).chain(tokens).take(ENOUGH).count()
            }
            Ok(command) => command.operations(),
            // Decoding fails again when the entry is applied.
            Err(_) => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Block, KeyRange, LeaseOption, Op};
    use crate::store::history::DROPPED_CHANGES_MAX;
    use crate::store::{read_snapshot, write_snapshot};
    use raftkv_log::channel::{RequestId, Writes};

    const MANY: u64 = KEYS_MAX as u64 + 1;

    fn writes(state: &State, command: &Command<'_>) -> Writes {
        Writes::one(RequestId { node: 1, boot: 1, counter: state.applied() }, command.encode().unwrap())
    }

    fn apply(state: &mut State, command: &Command<'_>) {
        state.apply_one(&command.encode().unwrap()).unwrap();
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
        apply(&mut state, &Command::Grant { lease: 7, ttl_millis: 1000 });
        for number in 0..MANY {
            let (key, value) = (number.to_be_bytes().to_vec().into(), Some(b"v"[..].into()));
            apply(&mut state, &txn(Op::Put { key, value, lease: LeaseOption::Lease(7), prev: false }));
        }
        let applied = state.applied();
        apply(&mut state, &Command::Clock { term: 1, applied, now_millis: 1, grace_millis: 0 });
        let clock = |now_millis| Command::Clock { term: 1, applied, now_millis, grace_millis: 0 };
        let deletion = delete(KeyRange::ALL).encode().unwrap();
        let adds = |count| {
            Command::Txn(vec![Block { then: vec![Op::Add { key: b"n".into(), by: 1 }; count], ..Block::default() }])
        };
        let is_slow = |command: Command<'_>| state.is_slow(&Entry::new(2, 1, &writes(&state, &command)));
        for long in [Command::Long(&deletion), adds(KEYS_MAX + 1), clock(1001)] {
            assert!(is_slow(long.clone()), "{long:?}");
        }
        for short in [Command::Put { key: b"k", value: b"v" }, delete(KeyRange::ALL), adds(KEYS_MAX), clock(1000)] {
            assert!(!is_slow(short.clone()), "{short:?}");
        }
    }

    /// Dropping a large deletion from the history is slow, too.
    #[test]
    fn large_history_drop_waits_for_next_write() {
        let (mut state, value) = (State::bootstrapped(1), [7; 4000]);
        apply(&mut state, &Command::Settings { history_bytes_max: 0 });
        for number in 0..=DROPPED_CHANGES_MAX as u64 {
            apply(&mut state, &Command::Put { key: &number.to_be_bytes(), value: &value });
        }
        apply(&mut state, &Command::Long(&delete(KeyRange::ALL).encode().unwrap()));
        let put = Command::Put { key: b"a", value: b"1" };
        let deletion = state.revision();
        // Whether the history still has the deletion, and whether the next write takes long.
        let mut next_write = || {
            apply(&mut state, &put);
            (state.compacted() <= deletion, state.is_slow(&Entry::new(2, 1, &writes(&state, &put))))
        };
        assert_eq!([next_write(), next_write()], [(true, true), (false, false)]);
        assert!(!state.knows(&0_u64.to_be_bytes()));
        let mut data = Vec::new();
        write_snapshot(&state, &mut data).unwrap();
        assert!(read_snapshot(&data[..]).unwrap() == state, "all members keep the same history");
    }
}
