//! Disaster recovery: creates a new cluster from the data directory of a surviving member, after a
//! check that the old cluster has no quorum.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raftkv_backup::restore::{self, FirstRevision, begin_new_cluster, summarize};
use raftkv_log::discovery::{ClusterView, DiscoveryError, Report};
use raftkv_log::offline::{self, LockedDir, Salvaged};
use raftkv_log::{ListenError, MemberId, PeerUrl, StartError, Tls, WalError};
use raftkv_store::Store;
use tokio::task::JoinSet;

/// Why a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} does not exist", .0.display())]
    Missing(PathBuf),
    #[error(
        "{} belongs to user {uid}, who would be unable to read the new files; run this command with: sudo -u '#{uid}'",
        data_dir.display()
    )]
    OtherUser { data_dir: PathBuf, uid: u32 },
    #[error("{0}; use the directory of another member, or restore a backup")]
    Unrecoverable(WalError),
    #[error(
        "the cluster still has a quorum, according to member {0}, and recovery would lose its newer writes. Start this \
         member with its usual flags instead; it rejoins even if its files are corrupt"
    )]
    HasQuorum(MemberId),
    #[error(
        "member {0} is running, and has a newer log than this directory. Stop that member, and recover from its \
         directory instead, or its newer writes will be lost"
    )]
    NewerMember(MemberId),
    #[error(
        "the former peer {0} belongs to another cluster with a leader, so the cluster may already have been \
         recovered. To join that cluster, move this data directory aside and start this member. If that cluster \
         is obsolete, stop its members first"
    )]
    OtherCluster(PeerUrl),
    #[error(
        "cannot check that the cluster has no quorum: {0}. Give this command the member's --secret-file, or its \
         --peer-tls-cert, --peer-tls-key and --peer-tls-ca. If they are lost, stop all other members first"
    )]
    SecuredPeer(String),
    #[error(
        "cannot listen at peer port {port} to detect other running members: {source}; stop the process that uses the \
         port"
    )]
    Listen { port: u16, source: std::io::Error },
    #[error("cannot start the runtime: {0}")]
    Runtime(std::io::Error),
    #[error(transparent)]
    Revision(#[from] restore::Error),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Wal(#[from] WalError),
}

/// A surviving member of a cluster that has lost quorum.
pub struct Survivor {
    pub directory: LockedDir,
    pub salvaged: Salvaged<Store>,
}

impl Survivor {
    /// Reads all recoverable data. Fails if a running member uses the directory.
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        if !data_dir.exists() {
            return Err(Error::Missing(data_dir.to_owned()));
        }
        let identity = data_dir.join(offline::IDENTITY).metadata();
        let identity_or_log = identity.or_else(|_| data_dir.join(offline::LOG_DIR).metadata());
        if let Ok(file) = identity_or_log
            && file.uid() != rustix::process::geteuid().as_raw()
        {
            return Err(Error::OtherUser { data_dir: data_dir.to_owned(), uid: file.uid() });
        }
        let directory = LockedDir::open(data_dir)?;
        let salvaged = directory.salvage().map_err(|error| match error {
            StartError::Wal(error) if error.mark().is_some() => Error::Unrecoverable(error),
            error => error.into(),
        })?;
        Ok(Survivor { directory, salvaged })
    }

    /// Fails if the other members have a leader, or if enough of them respond to elect one. Also
    /// fails if a running member has newer data, or requires other credentials than those in `tls`.
    pub fn check_quorum_is_lost(&self, tls: &Tls) -> Result<(), Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::Runtime)?;
        let views = runtime.block_on(self.survey(tls));
        // Do not wait for a DNS lookup that is still running.
        runtime.shutdown_background();
        let is_own_cluster = |view: &ClusterView| view.cluster_id == self.salvaged.cluster_id();
        let (own, foreign): (Vec<_>, Vec<_>) = views?.into_iter().partition(is_own_cluster);
        for view in &own {
            let has_other_leader = view.leader.is_some_and(|leader| leader != self.directory.member());
            if has_other_leader || view.has_majority_in(own.iter()) {
                return Err(Error::HasQuorum(view.id));
            }
        }
        if let Some(view) = own.iter().find(|view| view.last > self.salvaged.position()) {
            return Err(Error::NewerMember(view.id));
        }
        if let Some(view) = foreign.iter().find(|view| view.leader.is_some())
            && let Some(url) = view.urls.first()
        {
            return Err(Error::OtherCluster(url.clone()));
        }
        Ok(())
    }

    /// Asks the former peers for their view of the cluster, and returns the responses.
    async fn survey(&self, tls: &Tls) -> Result<Vec<ClusterView>, Error> {
        let mut requests = JoinSet::new();
        for url in self.peer_urls(tls).await? {
            let tls = tls.clone();
            requests.spawn(async move {
                // There is only one attempt, so wait for a slow name server. If the lookup fails,
                // `discover` fails, too.
                raftkv_log::resolve(&url.authority()).await.ok();
                raftkv_log::discover(&tls, &url).await
            });
        }
        let mut views = Vec::new();
        for report in requests.join_all().await {
            match report {
                Ok(Report::Member(view)) => views.push(view),
                Err(DiscoveryError::NeedsTls(url)) => {
                    return Err(Error::SecuredPeer(format!("{url} is running and requires TLS")));
                }
                Err(DiscoveryError::Untrusted(why)) => return Err(Error::SecuredPeer(why)),
                // The peer is down, or is not a member of any cluster.
                _ => {}
            }
        }
        Ok(views)
    }

    /// Returns the URLs at which former peers may run.
    async fn peer_urls(&self, tls: &Tls) -> Result<BTreeSet<PeerUrl>, Error> {
        let members = self.salvaged.members();
        let own = members.iter().find(|member| member.id == self.directory.member());
        let own_urls = own.map(|own| own.urls.as_slice()).unwrap_or_default();
        let mut urls = BTreeSet::from_iter(members.iter().flat_map(|member| member.urls.clone()));
        // Skip this member's own loopback URLs, because an unrelated process may now use the port.
        urls.retain(|url| !(url.is_loopback() && own_urls.contains(url)));
        // A corrupt log lacks the members that joined after the corrupt entry. Those members keep
        // dialing this one, so listen at its peer port to find them.
        if !self.salvaged.corruption.is_empty()
            && let Some(port) = own_urls.first().map(PeerUrl::port)
        {
            match raftkv_log::listen_for_peers(port, tls).await {
                Ok(peers) => urls.extend(peers),
                Err(ListenError::Bind(source)) => return Err(Error::Listen { port, source }),
                Err(error @ ListenError::Handshake { .. }) => return Err(Error::SecuredPeer(error.to_string())),
            }
        }
        Ok(urls)
    }

    /// Bootstraps a new cluster in the directory. Returns a summary and the path of the old files.
    pub fn recover(mut self, first: FirstRevision) -> Result<(String, PathBuf), Error> {
        begin_new_cluster(self.salvaged.state.expect_loaded_mut(), first)?;
        let old = self.directory.recover(&self.salvaged)?;
        Ok((summarize(self.salvaged.state.expect_loaded()), old))
    }
}
