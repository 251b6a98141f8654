//! Writes through the Rust client, as an application does. The client chooses the connections, adds
//! an `Idempotency-Key`, and retries.

use std::time::{Duration, Instant};

use raftkv_client::{Client, Error};

use super::WriteKind;
use super::context::ConnectionContext;
use super::keys::key_name;
use super::source::{NextStep, OperationSource};
use super::stats::{OperationError, OperationSuccess};

/// The sessions of etcd in `benches/compare/clients/leases.go` have the same TTL.
const SESSION_TTL: Duration = Duration::from_secs(60);

/// Sends the writes of `source`, one after the other.
pub async fn run(context: ConnectionContext, mut source: OperationSource, client: Client) {
    loop {
        let now = Instant::now();
        if now >= context.deadline(&source) {
            return;
        }
        let operation = match source.next(now) {
            NextStep::Send(operation) => operation,
            NextStep::Done => return,
            NextStep::WaitUntil(instant) => {
                context.timer.sleep_until(instant).await;
                continue;
            }
        };
        let mut put = client.put(key_name(operation.key), context.value.clone());
        if context.settings.writes == WriteKind::Session {
            put = put.ttl(SESSION_TTL);
        }
        let outcome = match put.await {
            Ok(_) => Ok(OperationSuccess::Written),
            Err(Error::Unknown(_)) => Err(OperationError::Unknown),
            Err(_) => Err(OperationError::NotApplied),
        };
        context.record(&mut source, operation, now, Instant::now(), outcome);
    }
}
