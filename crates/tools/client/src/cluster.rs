//! Lists and changes the members of the cluster, and reads their status.

use hyper::Method;
use raftkv_json_types::{
    AddedMember, ClientList, Erasure, Member, MemberId, MemberList, Status, Verdict, Verification,
};

use crate::error::Error;
use crate::http::Client;
use crate::keys::Condition;
use crate::request::ClientRequest;

impl Client {
    /// Returns all members.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn members(&self) -> Result<Vec<Member>, Error> {
        self.read_members("linearizable").await
    }

    /// Returns the members that one member knows. This also works while there is no leader.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn members_stale(&self) -> Result<Vec<Member>, Error> {
        self.read_members("stale").await
    }

    async fn read_members(&self, consistency: &str) -> Result<Vec<Member>, Error> {
        let request = ClientRequest::new(Method::GET, "/v1/members").consistency(consistency);
        Ok(self.fetch::<MemberList>(request).await?.members)
    }

    /// Adds a member with these `+`-separated peer URLs. Returns the ID that the cluster assigns.
    ///
    /// The member becomes a voter when it has caught up, unless it `stays_learner`.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if a URL is invalid, or conflicts with the URLs of the other members.
    /// - The [common errors](Error#common-errors).
    pub async fn add_member(&self, urls: &str, stays_learner: bool) -> Result<MemberId, Error> {
        let request = ClientRequest::new(Method::POST, "/v1/members").parameter("learner", &stays_learner.to_string());
        Ok(self.fetch::<AddedMember>(request.body(urls.to_owned().into())).await?.id)
    }

    /// Changes a member's peer URLs.
    ///
    /// # Errors
    ///
    /// - [`Error::NotFound`] if there is no such member.
    /// - [`Error::Rejected`] if a URL is invalid, in use or unreachable.
    /// - The [common errors](Error#common-errors).
    pub async fn update_member(&self, id: MemberId, urls: &str) -> Result<(), Error> {
        let request = ClientRequest::new(Method::PUT, &format!("/v1/members/{id}")).body(urls.to_owned().into());
        match self.send(request.when(Condition::Exists)).await {
            Err(Error::Condition(why)) => Err(Error::NotFound(why)),
            result => result.map(drop),
        }
    }

    /// Removes a member permanently.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the member is the last voter, or the other voters would have no
    ///   quorum.
    /// - The [common errors](Error#common-errors).
    pub async fn remove_member(&self, id: MemberId) -> Result<(), Error> {
        self.send(ClientRequest::new(Method::DELETE, &format!("/v1/members/{id}"))).await.map(drop)
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the member does not exist, has not caught up, or is too small to
    ///   vote.
    /// - The [common errors](Error#common-errors).
    pub async fn promote_member(&self, id: MemberId) -> Result<(), Error> {
        self.send(ClientRequest::new(Method::POST, &format!("/v1/members/{id}/promote"))).await.map(drop)
    }

    /// Transfers leadership to a voter.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`] if the member is not a voter, or does not take over.
    /// - The [common errors](Error#common-errors).
    pub async fn transfer_leadership(&self, id: MemberId) -> Result<(), Error> {
        self.send(ClientRequest::new(Method::POST, &format!("/v1/members/{id}/lead"))).await.map(drop)
    }

    /// Makes all members verify their memory and files, and returns their findings.
    ///
    /// The request timeout covers only the search for a member. The check may take up to an hour.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors). Corruption is part of the result, not an
    /// error.
    pub async fn verify(&self) -> Result<Verification, Error> {
        // A hung member looks like a long check, so a short request selects the member.
        self.members_stale().await?;
        self.send_long(ClientRequest::new(Method::POST, "/v1/verify").reads()).await?.json()
    }

    /// Erases deleted and compacted data from the files of the member at the current endpoint. Use
    /// [`Client::for_member`] to choose it. This may take minutes, regardless of the request timeout.
    ///
    /// # Errors
    ///
    /// The [common errors](Error#common-errors), without a retry or a failover. The result lists the
    /// data that remains.
    pub async fn erase(&self) -> Result<Erasure, Error> {
        self.send_long(ClientRequest::new(Method::POST, "/v1/erase").reads()).await?.json()
    }

    /// Returns the status of one member, as `GET /status` does.
    ///
    /// # Errors
    ///
    /// The [common errors](Error#common-errors), without a retry or a failover.
    ///
    /// # Panics
    ///
    /// Panics unless `endpoint` is an index into [`Client::endpoints`].
    pub async fn status_at(&self, endpoint: usize) -> Result<Status, Error> {
        self.send_to(endpoint, probe("/status")).await?.json()
    }

    /// Returns the health of the cluster as one member sees it, as `GET /v1/verdict` does.
    ///
    /// # Errors
    ///
    /// The [common errors](Error#common-errors), without a retry or a failover.
    ///
    /// # Panics
    ///
    /// Panics unless `endpoint` is an index into [`Client::endpoints`].
    pub async fn verdict_at(&self, endpoint: usize) -> Result<Verdict, Error> {
        self.send_to(endpoint, ClientRequest::new(Method::GET, "/v1/verdict")).await?.json()
    }

    /// Returns the busiest clients of one member, as `GET /v1/clients` does. It needs the role
    /// `root`.
    ///
    /// # Errors
    ///
    /// The [common errors](Error#common-errors), without a retry or a failover.
    ///
    /// # Panics
    ///
    /// Panics unless `endpoint` is an index into [`Client::endpoints`].
    pub async fn clients_at(&self, endpoint: usize) -> Result<ClientList, Error> {
        self.send_to(endpoint, ClientRequest::new(Method::GET, "/v1/clients")).await?.json()
    }

    /// Like [`Client::verdict_at`], from any member that responds.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn verdict(&self) -> Result<Verdict, Error> {
        self.fetch(ClientRequest::new(Method::GET, "/v1/verdict")).await
    }

    /// Like [`Client::status_at`], from any member that responds.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn status(&self) -> Result<Status, Error> {
        self.fetch(probe("/status")).await
    }

    /// Returns the cluster ID, as 16 hexadecimal digits.
    ///
    /// # Errors
    ///
    /// Only the [common errors](Error#common-errors).
    pub async fn cluster_id(&self) -> Result<String, Error> {
        self.status().await?.node.cluster_id.ok_or_else(|| Error::unexpected("no cluster ID"))
    }

    /// Checks that one member is ready to serve requests, as `GET /readyz` does.
    ///
    /// # Errors
    ///
    /// - [`Error::NotApplied`] with the reason if the member is unreachable or not ready.
    /// - The [common errors](Error#common-errors), without a retry or a failover.
    ///
    /// # Panics
    ///
    /// Panics unless `endpoint` is an index into [`Client::endpoints`].
    pub async fn ready(&self, endpoint: usize) -> Result<(), Error> {
        self.send_to(endpoint, probe("/readyz")).await.map(drop)
    }
}

/// Returns a request for a path outside `/v1` that asks for its errors as JSON, with their fields.
fn probe(path: &str) -> ClientRequest {
    ClientRequest::new(Method::GET, path).header(hyper::header::ACCEPT, "application/json, application/problem+json")
}
