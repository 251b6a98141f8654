//! The members of the cluster.
//!
//! raftkv accepts a change that is made already, and etcd refuses it. So each call reads the members
//! first.

use raftkv_etcd_proto::etcdserverpb::cluster_server::Cluster;
use raftkv_etcd_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    ResponseHeader,
};
use tonic::{Request, Response, Status};

use super::{Etcd, error};
use raftkv_kv::{self as kv, Change, Consistency, JoinRequest, PeerUrl, Revisioned};

fn peer_urls(urls: &[String]) -> Result<Vec<PeerUrl>, Status> {
    let parsed: Option<Vec<PeerUrl>> = urls.iter().map(|url| PeerUrl::parse(url).ok()).collect();
    parsed.filter(|urls| !urls.is_empty()).ok_or_else(|| error::invalid("given member URLs are invalid"))
}

fn find(members: &[Member], id: u64) -> Result<&Member, Status> {
    members.iter().find(|member| member.id == id).ok_or_else(|| conflict(kv::Conflict::NoMember(id)))
}

fn conflict(conflict: kv::Conflict) -> Status {
    error::change(kv::ChangeFailure::Conflict(conflict))
}

impl Etcd {
    async fn members(&self, consistency: Consistency) -> Result<(Option<ResponseHeader>, Vec<Member>), Status> {
        let listed = self.kv().members(consistency).await.map_err(error::of)?.value;
        let member = |kv::ListedMember { status, .. }| Member {
            id: status.id,
            name: status.profile.name,
            peer_ur_ls: status.urls.iter().map(ToString::to_string).collect(),
            client_ur_ls: status.profile.client_urls.iter().map(ToString::to_string).collect(),
            is_learner: !status.votes,
        };
        // This answer has no revision.
        Ok((Some(self.header_without_revision()), listed.into_iter().map(member).collect()))
    }

    /// Returns the members after a change. The change is made, so no error may say otherwise.
    async fn changed_members(&self) -> Result<(Option<ResponseHeader>, Vec<Member>), Status> {
        self.members(Consistency::Linearizable).await.map_err(|_| error::change(kv::ChangeFailure::Unknown))
    }

    /// Changes the members. Returns the ID that the change is about.
    async fn change(&self, change: Change) -> Result<u64, Status> {
        let changed = self.kv().reconfigure(change).await;
        changed.map(|Revisioned { value, .. }| value).map_err(|rejection| error::change(rejection.value))
    }
}

#[tonic::async_trait]
impl Cluster for Etcd {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let urls = peer_urls(&peer_ur_ls)?;
        let (_, before) = self.members(Consistency::Linearizable).await?;
        if before.iter().any(|member| urls.iter().any(|url| member.peer_ur_ls.contains(&url.to_string()))) {
            return Err(error::urls_in_use());
        }
        // Every new member learns first. This one waits until it is promoted.
        let join_request = JoinRequest { id: 0, urls, stays_learner: is_learner, directory: None };
        let id = self.change(Change::Join(join_request)).await?;
        let (header, members) = self.changed_members().await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(MemberAddResponse { header, member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let id = request.into_inner().id;
        let (header, before) = self.members(Consistency::Linearizable).await?;
        find(&before, id)?;
        self.change(Change::Remove(id)).await?;
        // A member that has removed itself can read nothing any more.
        let (header, mut members) =
            if id == self.service.id() { (header, before) } else { self.changed_members().await? };
        members.retain(|member| member.id != id);
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let urls = peer_urls(&peer_ur_ls)?;
        let (_, before) = self.members(Consistency::Linearizable).await?;
        find(&before, id)?;
        self.change(Change::Add(kv::Member { id, urls })).await?;
        let (header, members) = self.changed_members().await?;
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let consistency =
            if request.into_inner().linearizable { Consistency::Linearizable } else { Consistency::Stale };
        let (header, members) = self.members(consistency).await?;
        Ok(Response::new(MemberListResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let id = request.into_inner().id;
        let (_, before) = self.members(Consistency::Linearizable).await?;
        if !find(&before, id)?.is_learner {
            return Err(conflict(kv::Conflict::NotALearner(id)));
        }
        self.change(Change::Promote(id)).await?;
        let (header, members) = self.changed_members().await?;
        Ok(Response::new(MemberPromoteResponse { header, members }))
    }
}
