//! Lists and changes the members of the cluster for clients.
//!
//! The log implements the changes. This module adds the permission checks, the audit events, and
//! etcd's errors for a change that is already in effect.

use raftkv_log::discovery::Report;
use raftkv_log::health::HealthReports;
use raftkv_log::status::{Lag, Lags, MemberStatus, Positions, Verification};
use raftkv_log::{
    ChangeFailure, ClusterChange, Conflict, JoinRequest, Member, MemberId, PeerUrl, Rejection, VersionedReport,
    internal,
};

use super::shared_call::SharedCall;
use crate::service::{AuditEvent, AuditOutcome, Consistency, Error, Failed, Result, Service, Session};
use crate::state::Requirement;

/// The requests that this member sends to its peers on behalf of clients. Any user can cause them,
/// so concurrent clients share one request of each kind.
#[derive(Debug, Default)]
pub(crate) struct PeerReports {
    lags: SharedCall<Option<Lags>>,
    positions: SharedCall<std::result::Result<Positions, Rejection>>,
    pub(super) health: SharedCall<std::result::Result<HealthReports, Rejection>>,
}

/// A member in a list.
#[derive(Debug)]
pub struct ListedMember {
    /// The member as this node sees it.
    pub status: MemberStatus,
    /// The URLs of its peer port, with `https://` if the members use TLS.
    pub peer_urls: Vec<String>,
    /// Whether this is the leader.
    pub leads: bool,
    /// How far the member is behind the leader. `None` if no leader responds, and in a stale list.
    pub lag: Option<Lag>,
}

impl Service {
    /// Returns the members that this node knows, by ID.
    pub(crate) async fn list_members(&self, lags: Option<Lags>) -> std::result::Result<Vec<ListedMember>, Error> {
        let status = self.node_status().await?;
        let members = status.members.into_iter().map(|member| ListedMember {
            peer_urls: member.urls.iter().map(|url| self.log.full_url(url)).collect(),
            leads: status.leader == Some(member.id),
            lag: lags.as_ref().and_then(|lags| lags.get(&member.id).copied()),
            status: member,
        });
        Ok(members.collect())
    }
}

impl<'a> Session<'a> {
    /// Returns all members, by ID.
    pub async fn members(&self, consistency: Consistency) -> Result<Vec<ListedMember>> {
        // A stale list also works on a member that is still joining.
        if consistency == Consistency::Linearizable {
            self.wait_for(consistency).await?;
        }
        self.authorize(Requirement::User).await?;
        let log = &self.service.log;
        let lags = match consistency {
            Consistency::Linearizable => {
                let log = log.clone();
                self.service.cluster.peer_reports.lags.run(async move { internal::lags(&log).await }).await
            }
            Consistency::Stale => None,
        };
        Ok(self.now(self.service.list_members(lags).await?))
    }

    /// Returns the role and the log position of each member that responds. It needs no quorum.
    pub async fn positions(&self) -> Result<Positions> {
        self.authorize(Requirement::User).await?;
        let log = self.service.log.clone();
        let positions =
            self.service.cluster.peer_reports.positions.run(async move { internal::positions(&log).await }).await;
        Ok(self.now(positions?))
    }

    /// Makes all members verify their memory and files, if the caller has the role `root`. It needs
    /// no quorum, and takes as long as reading all files.
    pub async fn verify(&self) -> Result<Verification> {
        self.authorize(Requirement::RootTo("verify the members")).await?;
        Ok(self.now(self.service.log.verify().await?))
    }

    /// Returns what a new member needs to find the cluster. It needs no quorum.
    pub async fn discovery_report(&self) -> Result<VersionedReport> {
        if !self.service.is_discovery_open() {
            self.authorize(Requirement::User).await?;
        }
        Ok(self.now(self.service.log.report().await.map(VersionedReport::from)?))
    }

    /// Returns the operations that change the members, if the caller has the role `root`.
    ///
    /// These changes bypass the store, which checks the permissions for other writes. So this
    /// member checks the caller itself, after it has caught up with the leader.
    pub async fn membership(self) -> std::result::Result<Membership<'a>, Failed> {
        self.wait_for(Consistency::Linearizable).await?;
        self.authorize(Requirement::RootTo("change the members or the leader")).await?;
        Ok(Membership(self))
    }
}

/// A session that may change the members.
#[derive(Debug, Clone, Copy)]
pub struct Membership<'a>(pub(crate) Session<'a>);

impl Membership<'_> {
    /// Changes the membership or the leader. Returns the ID of the affected member.
    ///
    /// This method is idempotent: a change that is already in effect succeeds. The methods below
    /// reject such a change instead, as etcd does.
    pub async fn reconfigure(&self, change: ClusterChange) -> Result<MemberId, ChangeFailure> {
        let service = self.0.service.clone();
        let caller = self.0.caller.clone();
        // The change continues if the client disconnects, so a separate task runs it and writes the
        // audit event.
        let task = tokio::spawn(async move {
            let result = service.log.reconfigure(change.clone()).await;
            let session = service.session(&caller);
            match &result {
                Ok(_) => session.record(AuditEvent::Member, AuditOutcome::Ok, format_args!("{change}")),
                Err(failure) => {
                    let is_unknown = matches!(failure, ChangeFailure::Unknown);
                    let outcome = if is_unknown { AuditOutcome::Unknown } else { AuditOutcome::Failed };
                    session.record(AuditEvent::Member, outcome, format_args!("{change}: {failure}"));
                }
            }
            result
        });
        self.0.now(task.await.unwrap_or(Err(ChangeFailure::Unknown))).split()
    }

    /// Adds a member at URLs that are not in use. It starts as a learner, and the leader promotes
    /// it automatically unless `stays_learner` is set.
    pub async fn add_member(&self, urls: Vec<PeerUrl>, stays_learner: bool) -> Result<MemberId, ChangeFailure> {
        for member in self.current_members().await?.value {
            if let Some(url) = member.urls.into_iter().find(|url| urls.contains(url)) {
                return Err(ChangeFailure::Conflict(Conflict::AddressInUse { url, id: member.id }).into());
            }
        }
        self.reconfigure(ClusterChange::Join(JoinRequest { urls, stays_learner, ..JoinRequest::default() })).await
    }

    /// Changes the URLs of an existing member.
    pub async fn update_member(&self, member: Member) -> Result<MemberId, ChangeFailure> {
        self.existing_member(member.id).await?;
        self.reconfigure(ClusterChange::Add(member)).await
    }

    /// Removes an existing member. For a member that was replaced, this keeps it from rejoining.
    pub async fn remove_member(&self, id: MemberId) -> Result<MemberId, ChangeFailure> {
        let report = self.0.service.log.report().await.map_err(ChangeFailure::Rejected)?;
        if !matches!(report, Report::Member(view) if view.replaced.iter().any(|replaced| replaced.member.id == id)) {
            self.existing_member(id).await?;
        }
        self.reconfigure(ClusterChange::Remove(id)).await
    }

    /// Promotes an existing learner to a voter.
    pub async fn promote_member(&self, id: MemberId) -> Result<MemberId, ChangeFailure> {
        if self.existing_member(id).await?.value.votes {
            return Err(ChangeFailure::Conflict(Conflict::NotALearner(id)).into());
        }
        self.reconfigure(ClusterChange::Promote(id)).await
    }

    /// Returns the current member with this ID, if there is one.
    pub async fn find_member(&self, id: MemberId) -> Result<Option<MemberStatus>, ChangeFailure> {
        Ok(self.0.now(self.current_members().await?.value.into_iter().find(|member| member.id == id)))
    }

    async fn existing_member(&self, id: MemberId) -> Result<MemberStatus, ChangeFailure> {
        let found = self.find_member(id).await?.value;
        found.map(|member| self.0.now(member)).ok_or_else(|| ChangeFailure::Conflict(Conflict::NoMember(id)).into())
    }

    async fn current_members(&self) -> Result<Vec<MemberStatus>, ChangeFailure> {
        Ok(self.0.now(self.0.service.log.status().await.map_err(ChangeFailure::Rejected)?.members))
    }
}
