//! Proposes an envelope that first waits for memory, or for the permit of long envelopes.
//!
//! Its [`WritePlan`](super::plan::WritePlan) says what it needs.

use bytes::Bytes;
use raftkv_log::internal::command_format;
use raftkv_memory_budget::Charge;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::plan::Needs;
use super::within;
use crate::command::Envelope;
use crate::service::limits::results;
use crate::service::retry::ProposalResult;
use crate::service::{Caller, Error, Service, Session};

impl Session<'_> {
    /// Replicates an envelope once it has what it needs.
    pub(super) async fn propose_reserved(
        &self,
        envelope: &Envelope<'_>,
        callers: &[&Caller],
        needs: Needs,
    ) -> ProposalResult {
        if let Needs { is_shared: true, permit_timeout: Some(wait_max), result_bytes, .. } = needs {
            return self.propose_shared(envelope, result_bytes, wait_max).await;
        }
        let acquire = async {
            let permit = match needs.permit_timeout {
                Some(wait_max) => {
                    Some(within(wait_max, self.service.long_writes.permit.acquire(self.account())).await?)
                }
                None => None,
            };
            Ok::<_, Error>((permit, results::reserve(self.account(), needs.result_bytes).await?))
        };
        let (permit, reservation) = within(needs.timeout, acquire).await??;
        let encoded = envelope.encode_for(command_format(&self.service.log)).ok_or(Error::TxnTooLarge)?;

        if needs.is_detached {
            return self.propose_detached(encoded, callers, reservation, permit).await;
        }
        self.service.write_reserved(encoded, self.received_at, reservation).await
    }

    /// Replicates an envelope in a separate task.
    ///
    /// The commands run even if the client disconnects. The task then still holds the reservation
    /// and the permit, and writes the commands' audit events.
    async fn propose_detached(
        &self,
        encoded: Bytes,
        callers: &[&Caller],
        reservation: Charge,
        permit: Option<OwnedSemaphorePermit>,
    ) -> ProposalResult {
        let service = self.service.clone();
        let caller = self.caller.clone();
        let callers = Vec::from_iter(callers.iter().copied().cloned());
        let charge = self.account().charge(encoded.len());
        let received_at = self.received_at;
        let task = tokio::spawn(async move {
            let proposed = service.write_reserved(encoded.clone(), received_at, reservation).await;
            let _held = (permit, charge);
            // The task cannot borrow the commands of the request.
            let envelope = Envelope::decode(&encoded).expect("it was encoded above");
            service.session(&caller).record_commands(&envelope, &callers, &proposed);
            proposed
        });
        task.await.unwrap_or(Err(Error::Unknown))
    }
}

impl Service {
    /// Writes an envelope to the log, and attaches the reservation to its results.
    async fn write_reserved(
        &self,
        encoded: Bytes,
        received_at: Option<Instant>,
        reservation: Charge,
    ) -> ProposalResult {
        // If this future is dropped, the log drops the results as soon as they are built.
        let mut applied = self.log.write_received_at(encoded, received_at).await?;
        results::attach(reservation, &mut applied.output);
        Ok(applied)
    }
}
