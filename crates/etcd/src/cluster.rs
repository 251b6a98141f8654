//! The Cluster service: lists and changes the members.

use raftkv_etcd_proto::etcdserverpb::*;
use raftkv_store::{self as store, ChangeFailure, Consistency, Failed, MemberId, Membership, PeerUrl};
use tonic::Status;

use crate::{EtcdServices, error};

fn peer_urls(urls: &[String]) -> Result<Vec<PeerUrl>, Status> {
    let invalid = || error::invalid("given member URLs are invalid");
    if urls.is_empty() {
        return Err(invalid());
    }
    urls.iter().map(|url| PeerUrl::parse(url).map_err(|_| invalid())).collect()
}

fn failed(failure: Failed<ChangeFailure>) -> Status {
    error::change(failure.error)
}

impl EtcdServices {
    pub(crate) async fn membership(&self) -> Result<Membership<'_>, Status> {
        self.kv().membership().await.map_err(error::of)
    }

    async fn members(&self, consistency: Consistency) -> Result<(Option<ResponseHeader>, Vec<Member>), Status> {
        let listed = self.kv().members(consistency).await.map_err(error::of)?.value;
        let member = |store::ListedMember { status, peer_urls, .. }| Member {
            id: status.id.0,
            name: status.profile.name,
            // The code generator spells etcd's `peerURLs` this way.
            peer_ur_ls: peer_urls,
            client_ur_ls: status.profile.client_urls.iter().map(|url| url.for_client(self.client.is_tls)).collect(),
            is_learner: !status.votes,
        };
        // etcd sends no revision with the member list.
        Ok((Some(self.header_without_revision()), listed.into_iter().map(member).collect()))
    }

    /// Returns the members after a change. The change was applied, so no error may claim otherwise.
    async fn changed_members(&self) -> Result<(Option<ResponseHeader>, Vec<Member>), Status> {
        self.members(Consistency::Linearizable).await.map_err(|_| error::change(ChangeFailure::Unknown))
    }

    pub async fn member_add(self, request: MemberAddRequest) -> Result<MemberAddResponse, Status> {
        let MemberAddRequest { peer_ur_ls, is_learner } = request;
        let urls = peer_urls(&peer_ur_ls)?;
        let id = self.membership().await?.add_member(urls, is_learner).await.map_err(failed)?.value;
        let (header, members) = self.changed_members().await?;
        let mut member = members.iter().find(|member| member.id == id.0).cloned();
        // Scripts parse what etcdctl prints for this field. So `member` shows the role that the new
        // member will eventually have, while `members` shows its current role.
        if self.api.limits.is_drop_in {
            member = member.map(|member| Member { is_learner, ..member });
        }
        Ok(MemberAddResponse { header, member, members })
    }

    pub async fn member_remove(self, request: MemberRemoveRequest) -> Result<MemberRemoveResponse, Status> {
        let id = MemberId(request.id);
        let (header, before) = self.members(Consistency::Linearizable).await?;
        self.membership().await?.remove_member(id).await.map_err(failed)?;
        // A member that has removed itself can no longer read.
        let (header, mut members) =
            if id == self.api.service.id() { (header, before) } else { self.changed_members().await? };
        members.retain(|member| member.id != id.0);
        Ok(MemberRemoveResponse { header, members })
    }

    pub async fn member_update(self, request: MemberUpdateRequest) -> Result<MemberUpdateResponse, Status> {
        let MemberUpdateRequest { id, peer_ur_ls } = request;
        let urls = peer_urls(&peer_ur_ls)?;
        self.membership().await?.update_member(store::Member { id: MemberId(id), urls }).await.map_err(failed)?;
        let (header, members) = self.changed_members().await?;
        Ok(MemberUpdateResponse { header, members })
    }

    pub async fn member_list(self, request: MemberListRequest) -> Result<MemberListResponse, Status> {
        let consistency = if request.linearizable { Consistency::Linearizable } else { Consistency::Stale };
        let (header, members) = self.members(consistency).await?;
        Ok(MemberListResponse { header, members })
    }

    pub async fn member_promote(self, request: MemberPromoteRequest) -> Result<MemberPromoteResponse, Status> {
        let id = MemberId(request.id);
        self.membership().await?.promote_member(id).await.map_err(failed)?;
        let (header, members) = self.changed_members().await?;
        Ok(MemberPromoteResponse { header, members })
    }
}
