//! Rejects a range deletion that this member's memory cannot hold.
//!
//! A deletion takes memory before it frees any, because the history records each key. The quota
//! leaves room for that. But a store can be too large for its member, for example after an operator
//! has lowered the limit of a running container. One large deletion would then get the member
//! killed, and again at each replay of its log.

use super::memory::HEADROOM_DIVISOR;
use crate::command::{Block, Command, KeyRange, Op};
use crate::service::{Error, Service};
use crate::state::State;

/// Deleting this many keys takes no more memory than a large write, so it is always allowed.
const KEYS_MIN: u64 = 500;

impl Service {
    /// Fails with [`Error::DeletionTooLarge`] if the ranges that a command deletes have too many
    /// keys.
    pub(crate) fn check_deletion(&self, command: &Command<'_>) -> Result<(), Error> {
        if command.blocks().iter().flat_map(Block::ops).all(|op| deleted_range(op).is_none()) {
            return Ok(());
        }
        let Some(memory) = self.memory() else { return Ok(()) };
        let usable_bytes = memory.limit_bytes - memory.limit_bytes / HEADROOM_DIVISOR;
        let room_bytes = usable_bytes.saturating_sub(self.data_memory().total_bytes());

        self.log.read_stale(|store| {
            // Like other writes, a deletion waits for a snapshot instead of failing.
            let Ok(state) = store.loaded() else { return Ok(()) };
            let fitting_keys = room_bytes / state.deletion_bytes_per_key();
            if deleted_keys(state, command) <= fitting_keys.max(KEYS_MIN) {
                return Ok(());
            }
            // Suggest only half, so that the number still holds for the client's next deletion,
            // when the history has grown.
            Err(Error::DeletionTooLarge { keys_max: (fitting_keys / 2).max(KEYS_MIN) })
        })
    }
}

/// Returns how many keys the range deletions of a command remove at most.
fn deleted_keys(state: &State, command: &Command<'_>) -> u64 {
    let branch_keys =
        |ops: &[Op<'_>]| -> usize { ops.iter().filter_map(deleted_range).map(|range| state.count(range).keys).sum() };
    let block_keys = |block: &Block<'_>| branch_keys(&block.then).max(branch_keys(&block.or_else));
    let keys: usize = command.blocks().iter().map(block_keys).sum();
    // The ranges may overlap.
    keys.min(state.len()) as u64
}

fn deleted_range<'o>(op: &'o Op<'_>) -> Option<&'o KeyRange<'o>> {
    let Op::Delete { keys, .. } = op else { return None };
    match keys {
        KeyRange::One(_) => None,
        KeyRange::Prefix(_) | KeyRange::Span { .. } => Some(keys),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryStatus;
    use crate::testing::Member;

    /// The store has 500 keys under each prefix, and deleting one takes 99 bytes.
    #[tokio::test]
    async fn large_deletion_fails_only_in_overfull_store() {
        let member = Member::start();
        for key in 0..10_000u16 {
            let [high, low] = key.to_be_bytes();
            member.apply(2 + u64::from(key), Command::Put { key: &[(key / 500) as u8, high, low], value: b"v" });
        }
        let data_bytes = member.service.data_memory().total_bytes();
        for (room_bytes, prefixes, expected) in [
            (1_000_000, 20, Ok(())),
            (198_050, 5, Err(Error::DeletionTooLarge { keys_max: 1000 })),
            (198_050, 4, Ok(())),
            (0, 2, Err(Error::DeletionTooLarge { keys_max: 500 })),
            (0, 1, Ok(())),
        ] {
            let limit_bytes = (data_bytes + room_bytes) * 10 / 9;
            member.service.report_memory(MemoryStatus { limit_bytes, ..MemoryStatus::default() });
            let delete = |prefix| Op::Delete { keys: KeyRange::Prefix(vec![prefix].into()), prev: false };
            let ops: Vec<_> = (0..prefixes).map(delete).collect();
            let command = Command::Txn(vec![Block { when: Vec::new(), then: ops.clone(), or_else: ops }]);
            assert_eq!(member.service.reserve_space(&command).map(drop), expected, "{prefixes} in {room_bytes}");
        }
    }
}
