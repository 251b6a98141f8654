//! The running parts of a member, and the order in which they stop.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftkv_log::{NodeStopped, Replica, Stopped};
use raftkv_store::Store;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::error::{Error, log_rejoin_hint};
use super::listen::Clients;

/// Time for the last responses to reach their clients at shutdown, on top of the request timeout.
const GRACE: Duration = Duration::from_secs(1);

/// Archives the last writes and stops the backups when it is awaited.
pub type StopBackups = BoxFuture<'static, ()>;

/// The parts that have a graceful shutdown. All other tasks end with their runtime.
pub struct Parts {
    pub log: Replica<Store>,
    pub backups: StopBackups,
    pub clients: Clients,
}

impl Parts {
    /// Runs until `stop` is cancelled, or until the member is removed or fails.
    pub async fn run_until(
        mut self,
        stop: CancellationToken,
        request_timeout: Duration,
        is_drop_in: bool,
    ) -> Result<(), Error> {
        let outcome = match stop.run_until_cancelled(self.log.ended()).await {
            Some(outcome) => outcome,
            None => self.stop(request_timeout).await,
        };
        match outcome {
            Ok(()) => info!("stopped"),
            Err(stopped) if stopped.is_removed() => {
                info!("{stopped}");
                log_rejoin_hint(is_drop_in);
                // The client that requested the removal through this member still gets its
                // response.
                self.clients.close(GRACE).await;
            }
            Err(stopped) if matches!(*stopped, Stopped::Node(NodeStopped::CorruptState { .. })) => {
                // The client whose verification has found the fault still gets its response.
                self.clients.close(GRACE).await;
                return Err(stopped.into());
            }
            Err(stopped) => return Err(stopped.into()),
        }
        Ok(())
    }

    /// Stops the ports, the log and the backups, in this order.
    async fn stop(&mut self, request_timeout: Duration) -> Result<(), Arc<Stopped>> {
        info!("stopping");
        tokio::select! {
            () = self.clients.close(request_timeout + GRACE) => {}
            // Without the log, requests in flight cannot complete.
            outcome = self.log.ended() => return outcome,
        }
        self.log.stop();
        self.log.ended().await?;
        // The backups stop last, so that they can archive the last writes. The store no longer
        // changes now, and the leadership transfer is over.
        self.backups.as_mut().await;
        Ok(())
    }
}
