//! Lets long transactions of several clients share an envelope, and so a commit.
//!
//! A member proposes one long envelope at a time. Most of them need little of the long work limit:
//! a mutex with 200 waiters visits 200 of 100,000 keys. So the transaction that gets the permit
//! takes the waiting ones along. They all share one work limit, so the envelope takes no more time
//! or memory than one command could.
//!
//! For example, A, B and C visit 200, 99,900 and 200 keys. A gets the permit, and proposes all three.
//! The store applies A, and defers B and C. Those two have kept their places in the queue for the
//! permit, and each is then the first command of its own envelope. A deferred transaction is not
//! taken along again, because the log would otherwise get a copy of it with each envelope. So of
//! 100 transactions that visit 2,000 keys each, about 50 need a commit of their own.
//!
//! A write with an idempotency key cannot share an envelope. `plan.rs` lets the simple ones
//! go without the permit instead.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_log::internal::command_format;
use raftkv_log::{Applied, Space};
use raftkv_memory_budget::{Charge, FairSemaphore};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{ENCODED_BYTES_MAX, within};
use crate::command::Envelope;
use crate::service::limits::results;
use crate::service::retry::{ProposalResult, Retry};
use crate::service::{Caller, Error, Service, Session};
use crate::state::Cost;

/// The maximum number of transactions in a shared envelope.
const SHARING_MAX: usize = 256;

/// The permit for long envelopes, and the transactions that wait for it.
pub(crate) struct LongWrites {
    /// There is one, because a long envelope delays all other writes on every member.
    pub(super) permit: FairSemaphore,
    /// The limits of the client port bound this queue.
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    arrivals: u64,
    by_arrival: BTreeMap<u64, LongWrite>,
}

/// A long transaction, in the envelope that it would have alone.
struct LongWrite {
    encoded: Bytes,
    space: Space,
    result_bytes: usize,
    caller: Caller,
    reply: oneshot::Sender<ProposalResult>,
    _charge: Charge,
}

/// A place in the queue. Dropping it withdraws the transaction, unless it has been taken along.
struct Place<'a> {
    queue: &'a Mutex<Queue>,
    arrival: u64,
}

impl Place<'_> {
    /// Returns false if the transaction has been taken along.
    fn withdraw(&self) -> bool {
        self.queue.lock().by_arrival.remove(&self.arrival).is_some()
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl LongWrites {
    pub fn new() -> Self {
        LongWrites { permit: FairSemaphore::new(1), queue: Mutex::default() }
    }

    fn enqueue(&self, write: LongWrite) -> Place<'_> {
        let mut queue = self.queue.lock();
        queue.arrivals += 1;
        let arrival = queue.arrivals;
        queue.by_arrival.insert(arrival, write);
        Place { queue: &self.queue, arrival }
    }

    /// Returns `first` and the waiting transactions that fit into its envelope. `reservation` grows
    /// by their results, as far as that needs no wait.
    fn gather(&self, first: LongWrite, reservation: &mut Charge) -> Vec<LongWrite> {
        let reservation_max = results::reservation_bytes_max(&first.caller.account).min(Cost::LONG.bytes);
        let mut encoded_bytes = first.encoded.len();
        let fits = |_: &u64, write: &mut LongWrite| {
            // An envelope has one identity, and a full disk rejects it as a whole.
            let fits = write.caller.identity() == first.caller.identity()
                && write.space == first.space
                && encoded_bytes + write.encoded.len() <= ENCODED_BYTES_MAX
                && reservation.try_grow(reservation_max.min(reservation.bytes() + write.result_bytes));
            if fits {
                encoded_bytes += write.encoded.len();
            }
            fits
        };
        let mut queue = self.queue.lock();
        let others = queue.by_arrival.extract_if(.., fits).take(SHARING_MAX - 1).map(|(_, write)| write);
        let mut writes = Vec::from_iter(others);
        writes.insert(0, first);
        writes
    }
}

impl Session<'_> {
    /// Replicates a long envelope with one transaction and no idempotency key, together with others.
    pub(super) async fn propose_shared(
        &self,
        envelope: &Envelope<'_>,
        result_bytes: usize,
        permit_timeout: Duration,
    ) -> ProposalResult {
        let encoded = envelope.encode().ok_or(Error::TxnTooLarge)?;
        let long_write = |reply| LongWrite {
            encoded: encoded.clone(),
            space: envelope.space(),
            result_bytes,
            caller: self.caller.clone(),
            reply,
            _charge: self.account().charge(encoded.len()),
        };
        let long_writes = &self.service.long_writes;
        let (reply, mut proposed) = oneshot::channel();
        let place = long_writes.enqueue(long_write(reply));

        // Wait until this transaction has the permit, or another one has taken it along.
        let mut acquire = pin!(within(permit_timeout, long_writes.permit.acquire(self.account())));
        let mut acquired = None;
        let taken_along = tokio::select! {
            biased;
            proposed = &mut proposed => Some(proposed),
            permit = &mut acquire => {
                acquired = Some(permit);
                // A timeout means "not applied" only if no other transaction has proposed this one.
                if place.withdraw() { None } else { Some(proposed.await) }
            }
        };
        if let Some(proposed) = taken_along {
            let proposed = proposed.unwrap_or(Err(Error::Unknown));
            if Retry::of(envelope, 0, &proposed) != Some(Retry::Long) {
                return proposed;
            }
        }
        let permit = match acquired {
            Some(permit) => permit?,
            None => acquire.await?,
        };

        let (reply, proposed) = oneshot::channel();
        let first = long_write(reply);
        let mut reservation = results::reserve(self.account(), result_bytes).await?;
        let writes = long_writes.gather(first, &mut reservation);
        // The task outlives this request, on which the other transactions must not depend.
        tokio::spawn(self.service.clone().write_together(writes, reservation, permit));
        proposed.await.unwrap_or(Err(Error::Unknown))
    }
}

impl Service {
    /// Replicates transactions in one envelope, and sends each its own result.
    async fn write_together(self, writes: Vec<LongWrite>, reservation: Charge, _permit: OwnedSemaphorePermit) {
        let callers = Vec::from_iter(writes.iter().map(|write| write.caller.clone()));
        let proposed = {
            let session = self.session(&callers[0]);
            let commands = writes
                .iter()
                .flat_map(|write| Envelope::decode(&write.encoded).expect("this member has encoded it").commands);
            let envelope = Envelope { is_long: true, ..session.envelope(commands.collect()) };
            let proposed = match envelope.encode_for(command_format(&self.log)) {
                Some(encoded) => self.log.write(encoded).await.map_err(Error::from),
                None => Err(Error::TxnTooLarge),
            };
            session.record_commands(&envelope, &callers, &proposed);
            proposed
        };

        // From here on, each result counts toward the account of its own client.
        drop(reservation);
        let mut proposed = proposed.map(|applied| (applied.position, applied.output.into_iter()));
        for write in writes {
            let own = proposed.as_mut().map_err(|error| *error).map(|(position, outputs)| {
                // A deferred transaction has no result.
                let mut output = outputs.next().into_iter().collect();
                results::attach(write.caller.account.charge(0), &mut output);
                Applied { position: *position, output }
            });
            raftkv_channels::respond(write.reply, own);
        }
    }
}

#[cfg(test)]
mod tests;
