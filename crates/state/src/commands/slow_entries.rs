//! Detects log entries that take long to apply.
//!
//! Readers wait while the applier changes the store. So the applier runs a slow entry on a copy of
//! the state, and clients keep reading the current state until the copy replaces it.
//!
//! An entry is slow in these cases:
//!
//! 1. It changes more than [`KEYS_MAX`] keys and leases. This includes those that expire before the
//!    entry, and the open leases that the first entry of a term closes.
//! 2. One of its commands has already exceeded the ordinary work limit. The member has then
//!    proposed it again with a higher limit, in an envelope that has `is_long` set.
//! 3. It must first free a large chunk of the history. An entry that pushes a mass deletion out of
//!    the history leaves that work to the next entry, as [`apply`](super::apply) describes.

use raftkv_base::rare_paths::Threshold;
use raftkv_cluster::Timestamp;

use crate::State;
use crate::command::{Command, Envelope};

/// An entry that changes more keys than this is slow. Changing this many keys takes about a
/// millisecond.
const KEYS_MAX: Threshold = Threshold { normal: 500, tiny: 2 };

impl State {
    /// Returns whether an entry with this term, this time and these envelopes is slow.
    pub fn is_slow(&self, term: u64, log_time: Timestamp, envelopes: &[Envelope<'_>]) -> bool {
        let commands = envelopes.iter().flat_map(|envelope| &envelope.commands);
        let affected: usize = commands.map(|command| self.affected(command)).sum();
        let changes_many_keys = self.expiring(log_time) + affected > KEYS_MAX.get();
        let has_higher_work_limit = envelopes.iter().any(|envelope| envelope.is_long);
        // The previous entry has dropped the small chunks. So if the history is still over its
        // limit, the next chunk to drop is large.
        let frees_large_chunk = self.must_drop_changes();
        // A new term closes all open leases.
        let closes_many_leases = term > self.time_term && self.leases.open_count() > KEYS_MAX.get();
        changes_many_keys || has_higher_work_limit || frees_large_chunk || closes_many_leases
    }

    /// Returns how many keys and leases expire at this time. It stops counting above [`KEYS_MAX`].
    fn expiring(&self, log_time: Timestamp) -> usize {
        let now = self.time_at(log_time);
        if !self.leases.has_overdue(now) {
            return 0;
        }
        self.leases.overdue(now).take(KEYS_MAX.get() + 1).count()
    }

    /// Estimates how many keys and leases a command changes. The work limit keeps an ordinary
    /// command from changing many more keys than it has operations.
    fn affected(&self, command: &Command<'_>) -> usize {
        match *command {
            // Plain puts are fast, and an entry has at most a few thousand.
            Command::Put { .. } => 0,
            Command::Auth(ref change) => self.auth.affected_by(change, KEYS_MAX.get() + 1),
            // A lease that is closed after its deadline expires at once.
            Command::CloseLeases(ref closings) => {
                let keys = closings.iter().flat_map(|closing| self.leases.keys(closing.lease));
                closings.len() + keys.take(KEYS_MAX.get()).count()
            }
            Command::Txn(_)
            | Command::Compact { .. }
            | Command::Grant { .. }
            | Command::Revoke { .. }
            | Command::Renew { .. }
            | Command::OpenLeases { .. }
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
    use crate::history::FREED_INLINE_CHANGES_MAX;
    use crate::{read_snapshot, write_snapshot};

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

    fn additions(count: usize) -> Command<'static> {
        Command::Txn(vec![Block { then: vec![Op::Add { key: b"n".into(), by: 1 }; count], ..Block::default() }])
    }

    /// Returns a state in which one lease with a TTL of 1000 ms has many keys.
    fn state_with_large_lease() -> State {
        let mut state = State::bootstrapped(1);
        state.apply_one(Command::Grant { lease: 7, ttl_millis: 1000 });
        for number in 0..MANY {
            let key = number.to_be_bytes().to_vec().into();
            let value = Some(b"v"[..].into());
            state.apply_one(txn(Op::Put { key, value, lease: LeaseOption::Lease(7), prev: false }));
        }
        state
    }

    /// Returns whether the next entry is slow if it has this envelope, and no time has passed.
    fn is_next_slow<'a>(state: &State, envelope: impl Into<Envelope<'a>>) -> bool {
        state.is_slow(state.time_term, state.log_time(), &[envelope.into()])
    }

    #[test]
    fn expiry_of_many_keys_is_slow() {
        let state = state_with_large_lease();
        let deadline = state.log_time().after(1000);
        let empty = [Envelope::default()];
        assert!(!state.is_slow(state.time_term, deadline, &empty));
        assert!(state.is_slow(state.time_term, deadline.after(1), &empty));
    }

    #[test]
    fn command_with_many_operations_is_slow() {
        let state = state_with_large_lease();
        assert!(!is_next_slow(&state, Command::Put { key: b"k", value: b"v" }));
        assert!(!is_next_slow(&state, additions(KEYS_MAX.get())));
        assert!(is_next_slow(&state, additions(KEYS_MAX.get() + 1)));
    }

    /// The ordinary work limit stops the first attempt early.
    #[test]
    fn mass_deletion_is_slow_only_with_higher_limit() {
        let state = state_with_large_lease();
        assert!(!is_next_slow(&state, delete(KeyRange::ALL)));
        assert!(is_next_slow(&state, long(delete(KeyRange::ALL))));
    }

    #[test]
    fn large_history_drop_waits_for_next_write() {
        let mut state = State::bootstrapped(1);
        let value = [7; 4000];
        state.apply_one(Command::Settings { history_bytes_max: 0 });
        for number in 0..=FREED_INLINE_CHANGES_MAX.get() as u64 {
            state.apply_one(Command::Put { key: &number.to_be_bytes(), value: &value });
        }
        state.apply_one(long(delete(KeyRange::ALL)));
        let deletion = state.revision();
        let put = Command::Put { key: b"a", value: b"1" };

        // This write starts a new chunk, so the chunk of the deletion is now in excess.
        state.apply_one(put.clone());
        assert!(state.compacted() <= deletion, "the history still has the deletion");
        assert!(is_next_slow(&state, put.clone()));

        state.apply_one(put.clone());
        assert!(state.compacted() > deletion, "the slow write has dropped the deletion");
        assert!(!is_next_slow(&state, put));
        assert!(!state.exists_or_existed(&0_u64.to_be_bytes()));

        let mut data = Vec::new();
        write_snapshot(&state, &mut data).unwrap();
        assert!(read_snapshot(&data[..]).unwrap() == state, "all members keep the same history");
    }
}
