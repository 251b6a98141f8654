//! Detects long-running writes. They are applied to a copy of the state, so that clients can still
//! read the current one.

use raftkv_log::Entry;

use super::state::State;
use crate::command::{Block, Command, KeyRange, Op, Query};

/// An entry that touches more keys is long-running. This many take about a millisecond.
const KEYS_MAX: usize = 500;

/// Copying this many bytes of a value costs as much as changing a key.
const COPIED_BYTES: usize = 8 << 10;

impl State {
    /// Returns whether an entry is long-running. It checks at most a few hundred keys per write.
    pub(super) fn takes_long(&self, entry: &Entry<'_>) -> bool {
        let others = entry.commands().filter(|command| !Command::is_put(command));
        // Decoding fails again when the entry is applied.
        let keys = others.map(|command| Command::decode(command).map_or(0, |command| self.affected(&command)));
        keys.sum::<usize>() > KEYS_MAX || self.must_drop_changes(self.clock_millis)
    }

    /// Counts the keys and leases that a command may read or change, up to one more than
    /// `KEYS_MAX`.
    fn affected(&self, command: &Command<'_>) -> usize {
        const ENOUGH: usize = KEYS_MAX + 1;
        match command {
            Command::Put { .. } | Command::Grant { .. } | Command::Settings { .. } => 1,
            Command::Txn(blocks) => {
                let compared = blocks.iter().flat_map(|block| &block.when).map(|compare| self.count(&compare.keys));
                compared.chain(blocks.iter().flat_map(Block::ops).map(|op| self.affected_by(op))).sum()
            }
            // The history may have a million changes.
            Command::Compact { .. } | Command::Bump { .. } => ENOUGH,
            Command::Revoke { lease } => self.leases.keys(*lease).take(ENOUGH).count(),
            Command::Renew { leases } => leases.len(),
            Command::Clock { now_millis, .. } if self.must_drop_changes(*now_millis) => ENOUGH,
            Command::Clock { applied, now_millis, .. } => {
                let stored_results = self.stored_results.deadlines().affected(*applied, *now_millis);
                self.leases.affected(*applied, *now_millis).chain(stored_results).take(ENOUGH).count()
            }
            Command::Once { command, .. } => self.affected_inside(command),
            Command::Batch(commands) => commands.iter().map(|command| self.affected_inside(command)).sum(),
        }
    }

    fn affected_inside(&self, command: &[u8]) -> usize {
        if Command::is_put(command) {
            return 1;
        }
        Command::decode(command).map_or(0, |command| self.affected(&command))
    }

    fn affected_by(&self, op: &Op<'_>) -> usize {
        match op {
            Op::Put { value: Some(_), .. } | Op::Add { .. } | Op::Txn(_) | Op::Step(_) => 1,
            Op::Put { key, value: None, .. } | Op::Append { key, .. } => {
                1 + self.keys.get(key).map_or(0, |value| value.parts().1.len() / COPIED_BYTES)
            }
            Op::Delete { keys, .. } => self.count(keys),
            Op::Get(Query { revision: Some(_), .. }) => KEYS_MAX + 1,
            Op::Get(query) if query.stops_at_limit() => {
                self.count(&query.keys).min(usize::try_from(query.limit).unwrap_or(usize::MAX))
            }
            Op::Get(query) => self.count(&query.keys),
        }
    }

    /// Counts the keys of a range, up to one more than `KEYS_MAX`.
    fn count(&self, keys: &KeyRange<'_>) -> usize {
        match keys {
            KeyRange::One(_) => 1,
            _ => self.keys.range(keys.start()).take(KEYS_MAX + 1).take_while(|(key, _)| keys.reaches(key)).count(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Attach, Compare, Operand, Relation};
    use crate::store::state::DROPPED_CHANGES_MAX;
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
    fn command_with_many_keys_takes_long() {
        let mut state = State::bootstrapped(1);
        apply(&mut state, &Command::Grant { lease: 7, ttl_millis: 1000 });
        for number in 0..MANY {
            let (key, value) = (number.to_be_bytes().to_vec().into(), Some(b"v"[..].into()));
            apply(&mut state, &txn(Op::Put { key, value, lease: Attach::Lease(7), prev: false }));
        }
        let applied = state.applied();
        apply(&mut state, &Command::Clock { term: 1, applied, now_millis: 1 });
        let clock = |now_millis| Command::Clock { term: 1, applied, now_millis };
        let (first, last) = (0_u64.to_be_bytes(), (MANY - 1).to_be_bytes());
        let deletion = delete(KeyRange::ALL).encode().unwrap();
        let get = |limit| Query { limit, ..Query::new(KeyRange::ALL) };
        let compare = Compare { keys: KeyRange::ALL, relation: Relation::Less, operand: Operand::Lease(0) };
        let takes_long = |command: Command<'_>| state.takes_long(&Entry::new(2, 1, &writes(&state, &command)));
        for long in [
            delete(KeyRange::ALL),
            Command::Txn(vec![Block { when: vec![compare], ..Block::default() }]),
            Command::Once { id: b"i", command: &deletion },
            txn(Op::Get(get(MANY))),
            txn(Op::Get(Query { count: true, ..get(1) })),
            txn(Op::Get(Query { revision: Some(2), ..get(1) })),
            Command::Revoke { lease: 7 },
            clock(1001),
            Command::Compact { revision: 5 },
        ] {
            assert!(takes_long(long.clone()), "{long:?}");
        }
        for short in [
            Command::Put { key: b"k", value: b"v" },
            delete(KeyRange::One(first[..].into())),
            delete(KeyRange::Span { start: first[..].into(), end: Some(last[..].into()) }),
            txn(Op::Get(get(9))),
            Command::Revoke { lease: 8 },
            clock(1000),
        ] {
            assert!(!takes_long(short.clone()), "{short:?}");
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
        apply(&mut state, &delete(KeyRange::ALL));
        let put = Command::Put { key: b"a", value: b"1" };
        let deletion = state.revision();
        // Whether the history still has the deletion, and whether the next write takes long.
        let mut next_write = || {
            apply(&mut state, &put);
            (state.compacted() <= deletion, state.takes_long(&Entry::new(2, 1, &writes(&state, &put))))
        };
        assert_eq!([next_write(), next_write()], [(true, true), (false, false)]);
        assert!(!state.knows(&0_u64.to_be_bytes()));
        let mut data = Vec::new();
        write_snapshot(&state, &mut data).unwrap();
        assert!(read_snapshot(&data[..]).unwrap() == state, "all members keep the same history");
    }
}
