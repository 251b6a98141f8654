//! Continues discovery while a member runs. It finds peers whose logged address is out of date, and
//! stops a node that bootstrapped a second cluster because it missed the first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use super::environment::Environment;
use super::survey::Survey;
use crate::blocking;
use crate::cluster::PeerUrl;
use crate::discovery::ClusterView;
use crate::replica::data_dir::DataDir;
use crate::transport::Event;

/// The interval between surveys while there is no leader, or while peers are connecting.
const INTERVAL: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The background task of a running member.
pub struct Monitor {
    /// The URLs from the flags.
    pub(super) seeds: Vec<PeerUrl>,
    pub(super) data_dir: DataDir,
    pub(super) bootstrapped_alone: bool,
    /// The peer URLs that this member calls until they have joined, so that they do not bootstrap.
    pub(super) invitations: Vec<PeerUrl>,
}

impl Monitor {
    /// Sends its findings to the node, and returns when the node has stopped.
    pub async fn run(self, environment: impl Environment, node: mpsc::Sender<Event>) {
        tokio::select! {
            biased;
            () = node.closed() => {}
            _ = self.watch(environment, &node) => {}
        }
    }

    async fn watch(self, environment: impl Environment, node: &mpsc::Sender<Event>) -> Option<()> {
        let (mut due, mut located, mut foreign) = (Instant::now(), BTreeMap::new(), BTreeSet::new());
        let mut tasks = JoinSet::new();
        let start = |url: &PeerUrl| (url.clone(), tasks.spawn(invite(url.clone(), environment.clone(), node.clone())));
        let invitations: Vec<_> = self.invitations.iter().map(start).collect();
        // The views of the peers whose logs list members that this one may not know yet.
        let mut ahead = Vec::new();
        loop {
            sleep(INTERVAL).await;
            let (own, mut urls) = (describe(node).await?, environment.take_callers());
            if own.leader != 0 && urls.is_empty() && Instant::now() < due {
                trust_members(&environment, &own, &mut ahead);
                continue;
            }
            due = Instant::now() + IDLE_INTERVAL;
            let logged = own.members.iter().flat_map(|member| &member.urls);
            urls.extend(logged.chain(&self.seeds).chain(located.values()).cloned());
            let survey = Survey::take(urls, &own.urls, |url| environment.clone().discover(url)).await;
            ahead = survey.views().map(|(_, view)| view.clone()).filter(|view| is_same_cluster(&own, view)).collect();
            trust_members(&environment, &own, &mut ahead);
            located.clear();
            for (url, view) in survey.views() {
                if !self.bootstrapped_alone && preempts(view, &own) {
                    node.send(Event::Preempted { by: url.clone() }).await.ok()?;
                } else if is_same_cluster(&own, view) {
                    // Prefer a logged URL, which ends the use of a discovered one.
                    if own.members.iter().any(|member| member.id == view.id && member.urls.contains(url)) {
                        located.insert(view.id, url.clone());
                    } else if view.urls.contains(url) {
                        located.entry(view.id).or_insert(url.clone());
                    }
                } else if self.bootstrapped_alone && displaces(view, &own.urls) {
                    return self.stop_displaced(url.clone(), node).await;
                } else if view.cluster_id.is_some() && foreign.insert(url.clone()) {
                    warn!(
                        "{url} belongs to another cluster, and this member keeps serving its own data. Check which of \
                         the two is current before you stop or delete anything"
                    );
                }
            }
            let has_joined =
                |host: &str| survey.views().any(|(url, view)| url.host() == host && is_same_cluster(&own, view));
            invitations.iter().filter(|(url, _)| has_joined(url.host())).for_each(|(_, task)| task.abort());
            foreign.retain(|url| survey.responses.contains_key(url));
            for (peer, url) in located.clone() {
                node.send(Event::Located { peer, url }).await.ok()?;
            }
        }
    }

    /// Stops the node, and keeps a supervisor from restarting it.
    async fn stop_displaced(self, by: PeerUrl, node: &mpsc::Sender<Event>) -> Option<()> {
        if let Err(error) = blocking::run(move || self.data_dir.record_displacement()).await {
            error!(%error, "cannot record that another cluster uses this address; do not restart this member");
        }
        node.send(Event::Displaced { by }).await.ok()
    }
}

/// Trusts the hosts in this member's log, and in the logs that are still ahead of it.
fn trust_members(environment: &impl Environment, own: &ClusterView, ahead: &mut Vec<ClusterView>) {
    ahead.retain(|view| view.commit > own.commit);
    environment.trust_hosts(&Vec::from_iter(ahead.iter().chain([own]).flat_map(|view| view.members.clone())));
}

/// Returns the node's view of its cluster, or `None` if it has stopped.
async fn describe(node: &mpsc::Sender<Event>) -> Option<ClusterView> {
    let (reply, view) = oneshot::channel();
    node.send(Event::Describe { reply }).await.ok()?;
    view.await.ok()
}

/// Keeps calling `url`. Each URL has its own task, so that a slow host does not delay the others.
async fn invite(url: PeerUrl, environment: impl Environment, node: mpsc::Sender<Event>) {
    while let Some(own) = describe(&node).await {
        environment.clone().invite(url.clone(), own).await;
        sleep(INTERVAL).await;
    }
}

/// A member that does not know its cluster ID yet matches any, as in the handshake.
fn is_same_cluster(one: &ClusterView, other: &ClusterView) -> bool {
    one.initial_members == other.initial_members && one.cluster_id.zip(other.cluster_id).is_none_or(|(a, b)| a == b)
}

/// Whether this member is still bootstrapping, and an established cluster will never accept it.
fn preempts(view: &ClusterView, own: &ClusterView) -> bool {
    let knows_other = view.directories.get(&own.id).is_some_and(|id| own.directories.get(&own.id) != Some(id));
    own.cluster_id.is_none() && view.cluster_id.is_some() && (knows_other || !is_same_cluster(own, view))
}

/// Whether a cluster has a leader, and a member that once ran at one of these URLs. A member that
/// was only added, perhaps with a mistyped URL, does not count.
fn displaces(view: &ClusterView, urls: &[PeerUrl]) -> bool {
    let has_run = |id| id != view.id && view.directories.contains_key(&id);
    view.leader != 0 && view.member_at(urls).is_some_and(|member| has_run(member.id))
}
