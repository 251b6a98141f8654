//! The members of the cluster.

use tracing::info;

use super::{Consistency, Error, Result, Revisioned, Session};
use raftkv_log::channel::{Change, ChangeFailure};
use raftkv_log::status::{Lag, MemberStatus};

/// A member in a list.
#[derive(Debug)]
pub struct ListedMember {
    pub status: MemberStatus,
    pub leads: bool,
    /// `None` if no leader answers, and in a stale list.
    pub lag: Option<Lag>,
}

impl Session<'_> {
    /// Returns all members, by ID.
    pub async fn members(&self, consistency: Consistency) -> Result<Vec<ListedMember>> {
        self.wait_for(consistency).await?;
        let log = &self.service.log;
        let lags = if consistency == Consistency::Linearizable { log.lags().await } else { None };
        let status = log.status().await.map_err(|rejection| self.reject(Error::NotApplied(rejection)))?;
        let members = status.members.into_iter().map(|member| ListedMember {
            leads: member.id == status.leader,
            lag: lags.as_ref().and_then(|lags| lags.get(&member.id).copied()),
            status: member,
        });
        Ok(Revisioned { header: self.service.position(), value: members.collect() })
    }

    /// Changes the members, or the leader. Returns the ID of the member that the change is about.
    ///
    /// A repeated change finds itself made.
    pub async fn reconfigure(&self, change: Change) -> Result<u64, ChangeFailure> {
        info!(caller = %self.caller, "{change}");
        let outcome = self.service.log.reconfigure(change).await;
        let header = self.service.position();
        outcome.map(|value| Revisioned { header, value }).map_err(|value| Revisioned { header, value })
    }
}
