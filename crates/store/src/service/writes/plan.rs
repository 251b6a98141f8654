//! Decides once what an envelope needs on its way into the log.
//!
//! Most envelopes need nothing. These are the special cases:
//!
//! | The envelope | Reserves memory | Takes the permit | Is detached |
//! |---|---|---|---|
//! | may return many values | yes | no | no |
//! | is audited | yes | no | yes |
//! | may return more than the largest reservation | yes | yes | yes |
//! | is *long*: it has the higher work limit of `state/src/cost.rs` | yes | yes | yes |
//! | is long, but a simple write with an idempotency key | yes | no | yes |
//!
//! A member has one permit, so these envelopes cannot occupy the store or overdraw the memory
//! budget together. A *detached* envelope runs in a task that outlives a canceled request.

use std::time::Duration;

use raftkv_log::Space;
use raftkv_memory_budget::{Account, UNRESERVED_BYTES_MAX};

use crate::command::{Block, Command, Envelope, KeyRange, Op, size_bytes};
use crate::service::limits::results;
use crate::service::{QUEUE_TIMEOUT, audit};

/// How a member proposes an envelope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WritePlan {
    /// Whether the envelope waits while a script claims its keys. A script whose keys were changed
    /// before its commit *claims* them for its next attempt. Scripts wait in their own queue.
    pub yields_to_scripts: bool,
    /// `None` for an envelope that goes straight to the log.
    pub needs: Option<Needs>,
}

/// What an envelope waits for, and holds until it is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Needs {
    /// How long to wait for the permit, if the envelope takes it.
    pub permit_timeout: Option<Duration>,
    /// The worst-case size of the results.
    pub result_bytes: usize,
    /// How long to wait for the permit and the memory together.
    pub timeout: Duration,
    pub is_detached: bool,
    /// Whether the command may share an envelope with others that wait. See `long.rs`.
    pub is_shared: bool,
}

impl WritePlan {
    /// Classifies an envelope whose results count toward `account`.
    #[inline]
    pub fn of(envelope: &Envelope<'_>, account: &Account) -> Self {
        let yields_to_scripts = !matches!(envelope.commands.first(), Some(Command::Script(_)));
        let result_bytes = results::bytes_max(envelope);
        let is_audited = envelope.commands.iter().any(|command| audit::event_of(command).is_some());
        if result_bytes <= UNRESERVED_BYTES_MAX && !envelope.is_long && !is_audited {
            return WritePlan { yields_to_scripts, needs: None };
        }

        let may_be_slow = envelope.is_long && !is_simple_with_key(envelope);
        let takes_permit = may_be_slow || result_bytes > results::reservation_bytes_max(account);
        // Commands that free space must succeed, however many long commands other clients send.
        let permit_timeout = if envelope.space() == Space::Frees { Duration::MAX } else { QUEUE_TIMEOUT };
        let needs = Needs {
            permit_timeout: takes_permit.then_some(permit_timeout),
            result_bytes,
            // The client may retry on another member, and the store keeps the retry's result only
            // for 60 s. If this write waited longer, it could be applied a second time.
            timeout: if envelope.idempotency_key.is_some() { QUEUE_TIMEOUT } else { Duration::MAX },
            is_detached: takes_permit || envelope.is_long || is_audited,
            // An idempotency key belongs to a whole envelope. A shared command waits as a copy.
            is_shared: envelope.is_long
                && envelope.idempotency_key.is_none()
                && matches!(&envelope.commands[..], [txn @ Command::Txn(_)] if account.has_space(size_bytes(txn) as usize)),
        };
        WritePlan { yields_to_scripts, needs: Some(needs) }
    }
}

/// Returns whether an envelope has an idempotency key, and only puts one key, deletes one key, or
/// deletes a range without returning it.
///
/// Such a write needs no permit, so it keeps group commit. It returns at most one value, for which
/// it reserves memory. And a key is deleted only once, so many range deletions together take no
/// longer than one may take alone. That requires a short idempotency key: if the store has no space
/// for the result, it rolls the deletion back.
///
/// Other long writes with an idempotency key are committed one by one. They cannot share an
/// envelope, which has only one key, without a new command format. They cannot share the permit
/// either: each envelope has the whole long work limit, and an earlier write may change how much of
/// it a transaction uses.
fn is_simple_with_key(envelope: &Envelope<'_>) -> bool {
    let [Command::Txn(blocks)] = &envelope.commands[..] else { return false };
    let [Block { when, then, or_else }] = &blocks[..] else { return false };
    let is_simple = matches!(
        (&when[..], &then[..], &or_else[..]),
        (
            [],
            [Op::Put { value: Some(_), .. }
                | Op::Delete { keys: KeyRange::One(_), .. }
                | Op::Delete { prev: false, .. }],
            []
        )
    );
    is_simple && envelope.has_short_key()
}
