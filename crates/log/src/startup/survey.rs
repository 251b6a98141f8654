//! Collects the reports of other members.
//!
//! A *survey* asks each known URL whether its process is empty, loading or running. A running
//! member reports its *view* of its cluster. Startup decides from a survey whether to bootstrap,
//! join or wait, and the monitor takes further surveys while the member runs.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_base::blocking;
use raftkv_cluster::discovery::{ClusterView, DiscoveryError, Report};
use raftkv_cluster::{ClusterId, PeerUrl};
use raftkv_transport::PeerEvent;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// The maximum number of URLs in a survey. Further ones count as unreachable.
const URLS_MAX: usize = 256;

/// The result of one round of discovery.
#[derive(Debug, Default)]
pub struct Survey {
    pub responses: BTreeMap<PeerUrl, Result<Report, DiscoveryError>>,
    /// Whether the peer port has been open long enough for an existing cluster to dial it.
    pub has_listened: bool,
    /// The cluster in this member's old files, if it is rejoining because they are unsafe.
    pub former_cluster: Option<ClusterId>,
    /// Why this member's program forbids a bootstrap, for example because it has found backups.
    pub obstacle: Option<String>,
}

impl Survey {
    /// Asks `urls`, and then the peers that they name. Skips `own_urls`.
    pub async fn take<F>(urls: BTreeSet<PeerUrl>, own_urls: &[PeerUrl], discover: impl Fn(PeerUrl) -> F) -> Survey
    where
        F: Future<Output = Result<Report, DiscoveryError>> + Send + 'static,
    {
        let mut survey = Survey::default();
        let mut requests = JoinSet::new();
        let mut asked = BTreeSet::from_iter(own_urls.iter().cloned());
        let mut next = Vec::from_iter(urls);
        loop {
            for url in next {
                if asked.len() >= URLS_MAX || asked.contains(&url) {
                    continue;
                }
                asked.insert(url.clone());
                let response = discover(url.clone());
                requests.spawn(async move { (url, response.await) });
            }

            let Some(done) = requests.join_next().await else { return survey };
            // This unwraps the task's result, and propagates its panic.
            let (url, response) = blocking::finished(async { done }).await;
            next = match &response {
                Ok(Report::Member(view)) => {
                    view.members.iter().flat_map(|member| &member.urls).chain(&view.urls).cloned().collect()
                }
                Ok(Report::Empty(empty)) => empty.former_peers.clone(),
                Ok(Report::Loading { .. }) | Err(_) => Vec::new(),
            };
            survey.responses.insert(url, response);
        }
    }

    /// Returns the reports of running members, each with the URL at which it responded.
    pub fn views(&self) -> impl Iterator<Item = (&PeerUrl, &ClusterView)> + Clone {
        self.responses.iter().filter_map(|(url, response)| match response {
            Ok(Report::Member(view)) => Some((url, view)),
            Ok(Report::Loading { .. } | Report::Empty(_)) | Err(_) => None,
        })
    }

    /// Returns the view of this cluster with the highest commit index, if that is above `index`.
    pub fn newest_view(&self, cluster_id: Option<ClusterId>, index: u64) -> Option<&ClusterView> {
        let views = self.views().map(|(_, view)| view);
        views.filter(|view| view.cluster_id == cluster_id && view.commit > index).max_by_key(|view| view.commit)
    }

    /// Whether `url` has sent a report, or is one of this member's own.
    pub fn is_reachable(&self, url: &PeerUrl, own_urls: &[PeerUrl]) -> bool {
        own_urls.contains(url) || self.responses.get(url).is_some_and(Result::is_ok)
    }

    /// Returns the URL and the cluster ID of each peer whose working cluster expects this machine.
    /// A restored member must not serve while such a cluster exists.
    ///
    /// A cluster expects this machine if it has responded at one of the `seeds` (the URLs in the
    /// flags), or if it lists or awaits a member at `own_urls`.
    pub fn clusters_expecting<'a>(
        &'a self,
        seeds: &'a [PeerUrl],
        own_urls: &'a [PeerUrl],
    ) -> impl Iterator<Item = (&'a PeerUrl, ClusterId)> {
        self.views().filter_map(move |(url, view)| {
            let cluster_id = view.cluster_id?;
            let is_expected = seeds.contains(url) || has_run_at(view, own_urls) || awaits(view, own_urls);
            if is_expected && self.is_working(view) { Some((url, cluster_id)) } else { None }
        })
    }

    /// Whether the cluster of `view` has a leader, or enough running voters to elect one.
    fn is_working(&self, view: &ClusterView) -> bool {
        view.leader.is_some() || view.has_majority_in(self.views().map(|(_, view)| view))
    }

    /// Describes the responses from `urls` for a log message. Assumes that none has the wanted
    /// cluster.
    pub fn describe(&self, urls: &[PeerUrl]) -> String {
        let describe = |url| {
            Some(match self.responses.get(url)? {
                Ok(Report::Loading { .. }) => format!("{url} is loading its data"),
                Ok(Report::Empty(_)) => format!("{url} has no data"),
                Ok(Report::Member(view)) if view.cluster_id.is_some() => {
                    format!("{url} belongs to another cluster, so check that URL")
                }
                Ok(Report::Member(_)) => format!("{url} is bootstrapping"),
                Err(error) => error.to_string(),
            })
        };
        urls.iter().filter_map(describe).collect::<Vec<_>>().join("; ")
    }
}

/// Whether the cluster of `view` lists a member that has run at one of `urls`, other than the
/// sender of `view`. A known directory ID proves that. A member that was only added, perhaps with a
/// mistyped URL, has none.
pub fn has_run_at(view: &ClusterView, urls: &[PeerUrl]) -> bool {
    view.member_at(urls).is_some_and(|member| member.id != view.id && view.directories.contains_key(&member.id))
}

/// Whether the cluster of `view` was restored, and its former member at `urls` has yet to join.
pub fn awaits(view: &ClusterView, urls: &[PeerUrl]) -> bool {
    view.had_member_at(urls) && view.member_at(urls).is_none()
}

/// Returns the node's view of its cluster, or `None` if it has stopped.
pub(super) async fn describe(node: &mpsc::Sender<PeerEvent>) -> Option<ClusterView> {
    let (reply, view) = oneshot::channel();
    node.send(PeerEvent::Describe { reply }).await.ok()?;
    view.await.ok()
}
