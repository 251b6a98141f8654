//! Continues discovery while a member runs. The monitor finds peers whose address in the log is out
//! of date, and announces this member's new address. It also stops a node that has formed a second
//! cluster.
//!
//! Each round of discovery is a *survey*, which asks every known URL for its *view* of its cluster.
//! Startup cannot see a cluster that is down or cut off, so the monitor repeats its checks.
//!
//! A member that was restored from a backup also *invites* the machines that should join it, by
//! repeatedly dialing their peer ports. Those machines then see the member as an *inbound peer*, a
//! member of an existing cluster that has dialed them. This keeps them from bootstrapping a cluster
//! of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftkv_channels::{JoinRequest, JoinerDirectory};
use raftkv_cluster::discovery::{ClusterView, DiscoveryError};
use raftkv_cluster::{ClusterId, Member, MemberId, PeerUrl, format_urls};
use raftkv_transport::PeerEvent;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::environment::Environment;
use super::survey::{Survey, awaits, describe, has_run_at};

/// The interval between surveys while the member has no leader, changes its URL, is restored and
/// still alone, has new inbound peers, or knows of another cluster.
const INTERVAL: Duration = Duration::from_millis(500);
/// The interval between surveys while the cluster is stable, so that a survey is unlikely to find
/// anything new. See [`LastSurvey::interval`].
const SETTLED_INTERVAL: Duration = Duration::from_secs(300);
/// The interval between surveys at all other times.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The background task of a running member.
pub struct Monitor {
    /// The URLs from the flags.
    pub(super) seeds: Vec<PeerUrl>,
    pub(super) origin: DirectoryOrigin,
    /// The peer URLs that this member invites until they have joined, so that they do not
    /// bootstrap.
    pub(super) invitations: Vec<PeerUrl>,
    /// The members from before a restore, which this member invites until they have joined.
    pub(super) expected: Vec<Member>,
    /// Whether the TLS certificates of the members from before a restore are accepted before they
    /// join.
    pub(super) trusts_former_members: bool,
}

/// How a member got its data directory.
pub(super) enum DirectoryOrigin {
    /// It joined a cluster, or bootstrapped one with others.
    Cluster,
    BootstrappedAlone,
    /// An operator restored this cluster, or recovered it from the clusters in `replaces`.
    Restored {
        replaces: Vec<ClusterId>,
    },
}

impl Monitor {
    /// Runs the monitor until the node has stopped. The monitor sends its results to the node as
    /// events.
    pub async fn run(self, environment: impl Environment, node: mpsc::Sender<PeerEvent>) {
        tokio::select! {
            biased;
            () = node.closed() => {}
            _ = self.watch(environment, &node) => {}
        }
    }

    /// Takes surveys and acts on them. Returns `None` when the node has stopped.
    async fn watch(self, environment: impl Environment, node: &mpsc::Sender<PeerEvent>) -> Option<()> {
        let mut last_survey: Option<LastSurvey> = None;
        let mut located = BTreeMap::new();
        let mut other_versions = BTreeSet::new();
        let mut foreign = BTreeSet::new();
        let mut tasks = JoinSet::new();
        let mut own_move = Move::default();
        let mut invitations = Vec::new();
        for url in &self.invitations {
            // The loop below aborts this task once the host has joined.
            let task = tasks.spawn(invite_while(|_| true, url.clone(), environment.clone(), node.clone()));
            invitations.push((url, task));
        }
        for url in self.expected.iter().flat_map(|member| &member.urls) {
            tasks.spawn(invite_former_member(url.clone(), environment.clone(), node.clone()));
        }
        // The views of the peers whose logs are ahead of this member's. They may list members that
        // this member does not know yet.
        let mut ahead = Vec::new();

        loop {
            sleep(INTERVAL).await;
            let own = describe(node).await?;
            let mut urls = environment.take_inbound_peers();
            urls.extend(foreign.iter().cloned());
            let is_restored_alone = matches!(self.origin, DirectoryOrigin::Restored { .. }) && own.members.len() == 1;
            let is_idle = own.leader.is_some() && !own.is_moving && !is_restored_alone && urls.is_empty();
            if is_idle && last_survey.as_ref().is_some_and(|last| last.started.elapsed() < last.interval(&own)) {
                self.trust_members(&environment, &own, &mut ahead);
                continue;
            }
            let started = Instant::now();

            let logged = own.members.iter().flat_map(|member| &member.urls);
            urls.extend(logged.chain(&self.seeds).chain(located.values()).cloned());
            // Skip this member's own IP addresses, but not its host names. With stale DNS records,
            // such a name may resolve to a peer.
            let skipped = Vec::from_iter(own.urls.iter().filter(|url| !url.has_name()).cloned());
            let survey = environment.survey(urls, &skipped).await;
            last_survey = Some(LastSurvey::new(started, &own, &survey));
            ahead = survey.views().map(|(_, view)| view.clone()).filter(|view| own.is_same_cluster(view)).collect();
            self.trust_members(&environment, &own, &mut ahead);

            self.report_clusters(&own, &survey, node).await?;
            warn_of_other_versions(&survey, &mut other_versions);
            self.report_foreign_members(&own, &survey, &mut foreign, node).await?;
            end_accepted_invitations(&invitations, &own, &survey);

            located = locate_peers(&own, &survey);
            for (peer, url) in located.clone() {
                node.send(PeerEvent::Located { peer, url }).await.ok()?;
            }
            if own.is_moving && own.leader.is_some() {
                own_move.request(&environment, &own, &located).await;
            }
        }
    }

    /// Accepts the TLS certificates of the members in this member's log, and in any newer log. Once
    /// this member has caught up with a view in `ahead`, that view is removed.
    fn trust_members(&self, environment: &impl Environment, own: &ClusterView, ahead: &mut Vec<ClusterView>) {
        ahead.retain(|view| view.commit > own.commit);
        let mut members = Vec::from_iter(ahead.iter().chain([own]).flat_map(|view| view.members.clone()));
        if self.trusts_former_members {
            members.extend(own.former_members.clone());
        }
        environment.trust_hosts(&members);
    }

    /// Tells the node which voters its peers know, and whether another cluster expects a member at
    /// this address. Returns `None` if the node has stopped.
    async fn report_clusters(&self, own: &ClusterView, survey: &Survey, node: &mpsc::Sender<PeerEvent>) -> Option<()> {
        for (_, view) in survey.views() {
            if own.cluster_id.is_some() && view.cluster_id == own.cluster_id {
                node.send(PeerEvent::PeerVoters { voters: view.voters.clone() }).await.ok()?;
            }
        }
        if let Some(event) = self.find_other_cluster(own, survey) {
            node.send(event).await.ok()?;
        }
        Some(())
    }

    /// Logs each newly found member of another cluster, and tells the node if the set of such
    /// members differs from `reported`. Returns `None` if the node has stopped.
    async fn report_foreign_members(
        &self,
        own: &ClusterView,
        survey: &Survey,
        reported: &mut BTreeSet<PeerUrl>,
        node: &mpsc::Sender<PeerEvent>,
    ) -> Option<()> {
        let found = self.foreign_members(own, survey);
        for url in found.difference(reported) {
            warn!(
                "{url} belongs to another cluster. Check that this peer URL is correct, and which cluster has your \
                 current data, before you stop or delete anything"
            );
        }
        if found != *reported {
            *reported = found;
            node.send(PeerEvent::ForeignMembers { urls: reported.iter().cloned().collect() }).await.ok()?;
        }
        Some(())
    }

    /// Returns the URLs of the running members of other clusters that this member lists, or that
    /// list this member. The URLs in the flags count only in a single-member cluster, because the
    /// flags may be out of date.
    fn foreign_members(&self, own: &ClusterView, survey: &Survey) -> BTreeSet<PeerUrl> {
        let mut foreign = BTreeSet::new();
        for (url, view) in survey.views().filter(|(_, view)| is_other_cluster(view, own)) {
            let is_in_log = own.members.iter().any(|member| member.urls.contains(url));
            let is_in_flags = own.members.len() == 1 && self.seeds.contains(url);
            if is_in_log || is_in_flags || view.member_at(&own.urls).is_some() {
                foreign.insert(url.clone());
            }
        }
        foreign
    }

    /// Returns the event that stops this node if its address belongs to another cluster.
    fn find_other_cluster(&self, own: &ClusterView, survey: &Survey) -> Option<PeerEvent> {
        match &self.origin {
            DirectoryOrigin::Cluster => {
                let (url, _) = survey.views().find(|(_, view)| preempts(view, own))?;
                Some(PeerEvent::Preempted { by: url.clone() })
            }
            DirectoryOrigin::BootstrappedAlone => {
                let (url, _) = survey.views().find(|(_, view)| displaces(view, own))?;
                Some(PeerEvent::Displaced { by: url.clone() })
            }
            DirectoryOrigin::Restored { replaces } if own.members.len() == 1 => {
                // A cluster that this one replaces does not count, because its members stop when
                // they reach this member.
                let is_other = |id: &ClusterId| own.cluster_id != Some(*id) && !replaces.contains(id);
                let (url, _) = survey.clusters_expecting(&self.seeds, &own.urls).find(|(_, id)| is_other(id))?;
                Some(PeerEvent::OtherCluster { at: url.clone() })
            }
            DirectoryOrigin::Restored { .. } => None,
        }
    }
}

/// What the monitor remembers of a survey, to schedule the next one.
struct LastSurvey {
    started: Instant,
    /// The members at the time of the survey, or `None` unless a member of this cluster responded
    /// at every URL.
    confirmed_members: Option<Vec<Member>>,
}

impl LastSurvey {
    fn new(started: Instant, own: &ClusterView, survey: &Survey) -> Self {
        let confirmed_urls = survey.views().filter(|(_, view)| own.is_same_cluster(view)).count();
        let is_complete = confirmed_urls == survey.responses.len();
        LastSurvey { started, confirmed_members: is_complete.then(|| own.members.clone()) }
    }

    /// Returns the time from this survey to the next one.
    ///
    /// As long as all confirmed members stay connected, no member has moved, and no other cluster
    /// has taken one of their addresses. Surveys can then be rare. A sole voter is the exception:
    /// it needs no peer to remain the leader, so it must keep checking whether its data directory
    /// was rolled back.
    fn interval(&self, own: &ClusterView) -> Duration {
        let is_unchanged = self.confirmed_members.as_ref() == Some(&own.members) && own.is_fully_connected;
        if is_unchanged && own.voters.len() > 1 { SETTLED_INTERVAL } else { IDLE_INTERVAL }
    }
}

/// Stops inviting the hosts that have joined this member's cluster.
fn end_accepted_invitations(invitations: &[(&PeerUrl, AbortHandle)], own: &ClusterView, survey: &Survey) {
    for (invited, task) in invitations {
        let has_joined = survey.views().any(|(url, view)| url.host() == invited.host() && own.is_same_cluster(view));
        if has_joined {
            task.abort();
        }
    }
}

/// Logs a warning for each URL that runs an incompatible version, unless it is already in `warned`.
fn warn_of_other_versions(survey: &Survey, warned: &mut BTreeSet<PeerUrl>) {
    for (url, response) in &survey.responses {
        if let Err(error @ DiscoveryError::OtherVersion(_)) = response
            && warned.insert(url.clone())
        {
            warn!("{error}");
        }
    }
    warned.retain(|url| survey.responses.contains_key(url));
}

/// Returns the peer URL at which each other member has responded. A URL that the log lists for the
/// member takes precedence, so a discovered URL is used only until a listed URL works.
fn locate_peers(own: &ClusterView, survey: &Survey) -> BTreeMap<MemberId, PeerUrl> {
    let mut located = BTreeMap::new();
    for (url, view) in survey.views().filter(|(_, view)| view.id != own.id && own.is_same_cluster(view)) {
        let is_listed_for_peer = own.members.iter().any(|member| member.id == view.id && member.urls.contains(url));
        // Client ports also answer discovery requests, so check that the URL is known to be a peer
        // port.
        let is_peer_port = view.urls.contains(url) || own.members.iter().any(|member| member.urls.contains(url));
        if is_listed_for_peer {
            located.insert(view.id, url.clone());
        } else if is_peer_port {
            located.entry(view.id).or_insert(url.clone());
        }
    }
    located
}

/// This member's attempts to get its new URLs into the log.
#[derive(Default)]
struct Move {
    attempts: usize,
    last_error: String,
}

impl Move {
    /// Asks a peer to commit this member's new URLs, choosing the peers in round-robin order. The
    /// peer first checks that this member responds at those URLs, so a mistyped URL never gets into
    /// the log.
    async fn request(
        &mut self,
        environment: &impl Environment,
        own: &ClusterView,
        peers: &BTreeMap<MemberId, PeerUrl>,
    ) {
        // Without peers, `max(1)` avoids a division by zero, and `nth` finds nothing.
        let Some(url) = peers.values().nth(self.attempts % peers.len().max(1)) else { return };
        self.attempts += 1;
        let directory = Some(JoinerDirectory { directory_id: own.directory_id(), command_format: own.command_format });
        let request = JoinRequest { id: own.id, urls: own.urls.clone(), directory, ..JoinRequest::default() };
        let error = match environment.join(url, &request).await {
            Ok(Ok(_)) => return,
            Ok(Err(failure)) => failure.to_string(),
            Err(error) => error.to_string(),
        };
        if error != self.last_error {
            warn!(
                error,
                "cannot change this member's peer URL to {}; keeping the old URL and retrying",
                format_urls(&own.urls)
            );
            self.last_error = error;
        }
    }
}

/// Keeps inviting `url` while `is_missing` holds for this member's view. Each URL has its own task,
/// so that a slow host does not delay the others.
async fn invite_while(
    is_missing: impl Fn(&ClusterView) -> bool,
    url: PeerUrl,
    environment: impl Environment,
    node: mpsc::Sender<PeerEvent>,
) {
    while let Some(own) = describe(&node).await.filter(&is_missing) {
        environment.clone().invite(url.clone(), own).await;
        sleep(INTERVAL).await;
    }
}

/// Keeps inviting a member from before the restore until it has joined, or an operator has added
/// it.
async fn invite_former_member(url: PeerUrl, environment: impl Environment, node: mpsc::Sender<PeerEvent>) {
    let urls = [url.clone()];
    let is_missing = |own: &ClusterView| awaits(own, &urls);
    if describe(&node).await.as_ref().is_some_and(is_missing) {
        info!("{} was a member before the restore; see \"Rejoining\" in `raftkv restore --help`", url.authority());
    }
    invite_while(is_missing, url, environment, node).await;
}

/// Whether `view` shows an established cluster other than this member's.
fn is_other_cluster(view: &ClusterView, own: &ClusterView) -> bool {
    view.cluster_id.is_some() && !own.is_same_cluster(view)
}

/// Whether this member is still bootstrapping, and the established cluster of `view` will never
/// accept it. That is the case if the cluster has recorded another data directory for this member's
/// ID, or has different initial members.
fn preempts(view: &ClusterView, own: &ClusterView) -> bool {
    let knows_other = view.directories.get(&own.id).is_some_and(|id| own.directories.get(&own.id) != Some(id));
    own.cluster_id.is_none() && view.cluster_id.is_some() && (knows_other || !own.is_same_cluster(view))
}

/// Whether `view` shows another cluster that has a leader, and a member at this member's address.
fn displaces(view: &ClusterView, own: &ClusterView) -> bool {
    !own.is_same_cluster(view) && view.leader.is_some() && has_run_at(view, &own.urls)
}

#[cfg(test)]
mod tests {
    use raftkv_cluster::discovery::Report;
    use raftkv_node::testing::fake_peers::member;

    use super::*;

    #[test]
    fn surveys_are_rare_only_in_a_settled_cluster() {
        let own = ClusterView {
            cluster_id: ClusterId::new(7),
            members: vec![member(1), member(2)],
            voters: vec![MemberId(1), MemberId(2)],
            is_fully_connected: true,
            ..ClusterView::default()
        };
        let interval = |response: Report, now: &ClusterView| {
            let survey = Survey { responses: [(member(2).urls.remove(0), Ok(response))].into(), ..Survey::default() };
            LastSurvey::new(Instant::now(), &own, &survey).interval(now)
        };
        let report = |view: &ClusterView| Report::Member(view.clone());
        assert_eq!(interval(report(&own), &own), SETTLED_INTERVAL);

        let foreign = ClusterView { cluster_id: ClusterId::new(8), ..own.clone() };
        assert_eq!(interval(report(&foreign), &own), IDLE_INTERVAL);
        for changed in [
            ClusterView { is_fully_connected: false, ..own.clone() },
            ClusterView { members: vec![member(1), member(2), member(3)], ..own.clone() },
            ClusterView { voters: vec![MemberId(1)], ..own.clone() },
        ] {
            assert_eq!(interval(report(&own), &changed), IDLE_INTERVAL, "{changed:?}");
        }
    }
}
