//! The startup decision: a pure function of the flags, the data directory and the peers' reports.
//! `docs/design/startup.md` presents it as a table.
//!
//! For example, the machine of member 3 starts with an empty disk and the usual list of three URLs.
//! `find_cluster` sees that members 1 and 2 report the same cluster ID. `enter` finds that their
//! log lists member 3 at this URL, with another directory ID, and returns a [`StartupStep::Join`]
//! that replaces member 3. If no member had responded, `bootstrap` would wait for the initial
//! members instead.
//!
//! The terms in this file:
//!
//! - The *seeds* are the URLs in the flags: the member list and the join URLs.
//! - A *survey* has the reports of all reachable peers. A running member reports its *view* of its
//!   cluster. In a view, a cluster without an ID is still bootstrapping.
//! - A *former peer*, or *inbound peer*, is a member of an existing cluster that has dialed this
//!   address.
//! - A member with a corrupt or outdated directory *heals*: it sets its files aside, and joins
//!   under a new ID.
//! - A member is *replaced* when a process with an empty directory joins at its address. Its
//!   machine may rejoin under a new ID.
//! - A member has *listened* once its peer port has been open long enough for an existing cluster
//!   to dial it.
//! - `format` is the newest command format that this version can apply.

use raftkv_channels::Conflict;
use raftkv_cluster::discovery::{ClusterView, DiscoveryError, EmptyDirectory, Report};
use raftkv_cluster::{
    ClusterId, Member, MemberId, PeerUrl, ReplacedMember, format_members, format_urls, quorum, separation,
};
use raftkv_wal as wal;
use raftkv_wal::mark::Marked;

use self::WaitsFor::{FreeUrl, InitialMembers, Leader, Operator, OtherCluster, OwnCluster, PeerWithData};
use super::survey::Survey;
use crate::options::{StartError, Startup};

/// What is left of a data directory that is corrupt, has lost entries, or was replaced.
#[derive(Debug, Clone)]
pub struct UnsafeDirectory {
    pub marked: Marked,
    /// `None` if the identity file is unreadable.
    pub directory_id: Option<u64>,
    pub cluster_id: Option<ClusterId>,
    /// The cluster that has listed this member in an earlier survey of this process.
    pub listed_by: Option<ClusterId>,
    /// Why the files cannot be set aside, and what the operator must do.
    pub obstacle: Option<String>,
}

/// What a cluster knows about the member of an unsafe directory.
#[derive(Debug, Clone, Copy)]
enum Standing<'a> {
    Listed(&'a Member),
    Replaced(&'a ReplacedMember),
    /// An operator has removed the member, or it has never belonged to this cluster.
    Unknown,
}

impl UnsafeDirectory {
    /// Looks the member up by its directory ID, or else by its URLs if the cluster is its own.
    fn standing<'a>(&self, own: &Member, view: &'a ClusterView) -> Standing<'a> {
        let is_own_directory = |id: Option<u64>| id.is_some() && id == self.directory_id;
        let is_own_cluster = view.cluster_id == self.cluster_id;
        let directory_of = |member: &Member| view.directories.get(&member.id).copied();
        if let Some(member) = view.members.iter().find(|member| is_own_directory(directory_of(member))) {
            Standing::Listed(member)
        } else if is_own_cluster && let Some(member) = view.member_at(&own.urls) {
            Standing::Listed(member)
        } else if let Some(replaced) = view.replaced.iter().find(|replaced| is_own_directory(replaced.directory_id)) {
            Standing::Replaced(replaced)
        } else if is_own_cluster && let Some(replaced) = view.replaced_at(&own.urls) {
            Standing::Replaced(replaced)
        } else {
            Standing::Unknown
        }
    }
}

/// Why startup cannot continue.
#[derive(Debug)]
pub enum Blocked {
    /// Retry later, and tell the operator this message.
    Wait(WaitsFor, String),
    Fail(StartError),
}

/// What a member waits for. Each has a row in the table of `docs/design/startup.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitsFor {
    /// The machine lacks the member's address, or cannot tell which one that is.
    Address,
    /// A restored member must not serve until the cluster that still works has stopped.
    OtherCluster,
    /// None of the clusters that respond can be identified as this member's.
    OwnCluster,
    /// The log lists another member at this URL, which has not lost its data.
    FreeUrl,
    /// Only an operator may let this member join, or make room for its files.
    Operator,
    /// No leader has accepted the join request yet.
    Leader,
    /// A peer may have data, so a bootstrap is not safe.
    PeerWithData,
    /// Too few initial members are reachable and have the same list.
    InitialMembers,
}

impl From<StartError> for Blocked {
    fn from(error: StartError) -> Self {
        Blocked::Fail(error)
    }
}

pub(super) fn wait<T>(what: WaitsFor, message: impl Into<String>) -> Result<T, Blocked> {
    Err(Blocked::Wait(what, message.into()))
}

/// What an empty data directory does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartupStep {
    /// Start as member `id`. Without a cluster ID, this bootstraps a new cluster.
    Create { id: MemberId, cluster_id: Option<ClusterId>, initial_members: Vec<Member>, members: Vec<Member> },
    /// Ask the member at this peer URL to add `member`. An ID of 0 asks for a new one. `replaces`
    /// is the ID under which this machine ran before it lost its data.
    Join { url: PeerUrl, member: Member, replaces: Option<MemberId> },
}

impl Startup {
    /// Checks that a member which was restored from a backup, and is still alone, may serve. It
    /// must wait if its old cluster still works, because that cluster may have newer data.
    pub(super) fn check_restored(&self, own_urls: &[PeerUrl], survey: &Survey) -> Result<(), Blocked> {
        let seeds = self.seeds();
        if let Some((url, _)) = survey.clusters_expecting(&seeds, own_urls).next() {
            let why = format!(
                "this member was restored, but {url} belongs to a working cluster, which may have newer data. \
                 Check its keys, and stop its members only if it is empty or obsolete. To join that cluster \
                 instead, move this data directory aside and start again"
            );
            return wait(OtherCluster, why);
        }

        for (url, response) in &survey.responses {
            let is_listed = self.members.iter().any(|entry| entry.urls.contains(url));
            match response {
                // Another program at a join URL is no obstacle, because it may be a load balancer.
                Err(error @ DiscoveryError::OtherProgram(_)) if is_listed || !seeds.contains(url) => {
                    let why = format!("this member was restored, but {error}; stop all members of the old cluster");
                    return wait(OtherCluster, why);
                }
                // Its report is unreadable, so its cluster may be working.
                Err(error @ DiscoveryError::OtherVersion(_)) => {
                    return wait(OtherCluster, format!("this member was restored, but {error}"));
                }
                // The peer may be restored, too. After both have listened for peers, the member
                // with the lower URL starts first.
                Ok(Report::Loading { .. })
                    if is_listed && (!survey.has_listened || own_urls.iter().all(|own| url < own)) =>
                {
                    let why = format!(
                        "this member was restored, but {url} is loading data, too; restore only one member, and start \
                         the others with empty data directories"
                    );
                    return wait(OtherCluster, why);
                }
                Ok(_) | Err(_) => {}
            }
        }

        // If the flags name no other member, only inbound peers can reveal the old cluster. Give
        // them time to dial this address, unless it is loopback.
        if seeds.iter().all(|url| own_urls.contains(url))
            && !survey.has_listened
            && !own_urls.iter().all(PeerUrl::is_loopback)
        {
            return wait(OtherCluster, "checking for an existing cluster before serving restored data");
        }
        Ok(())
    }

    /// Checks that a single-member cluster can grow: no seed may belong to another cluster. A seed
    /// with an empty directory will join this member. But this member has data, so it cannot join a
    /// seed's cluster.
    pub(super) fn check_growth(&self, own: &ClusterView, survey: &Survey) -> Result<(), StartError> {
        let seeds = self.seeds();
        match survey.views().find(|(url, view)| seeds.contains(url) && !own.is_same_cluster(view)) {
            Some((url, _)) => Err(StartError::CannotJoin { url: url.clone() }),
            None => Ok(()),
        }
    }

    /// Returns the members that a restored member expects to join it, besides those in its flags.
    ///
    /// Flags taken over from etcd may have only a partial member list, so the other `former`
    /// members complete it. This applies only if this machine was one of them: a backup that is
    /// restored on another machine must not contact them.
    pub(super) fn expected_members(&self, former: &[Member], own_urls: &[PeerUrl]) -> Vec<Member> {
        let (own, others): (Vec<_>, Vec<_>) = former.iter().cloned().partition(|member| member.is_at(own_urls));
        if self.replaces_etcd && !own.is_empty() { others } else { Vec::new() }
    }

    /// Decides what an empty data directory does. `own` is the result of [`Startup::identify`].
    pub(super) fn decide(
        &self,
        own: &Member,
        directory: &EmptyDirectory,
        format: u32,
        survey: &Survey,
    ) -> Result<StartupStep, Blocked> {
        match self.find_cluster(directory, survey)? {
            Some((url, view)) => self.enter(own, directory.directory_id, format, url, view, survey),
            None => self.bootstrap(own, directory, survey),
        }
    }

    /// Decides whether a member may set its unsafe files aside: its own cluster must have a quorum
    /// without it, and must accept the empty `directory` that remains.
    pub(super) fn check_healing(
        &self,
        own: &Member,
        old: &UnsafeDirectory,
        directory: &EmptyDirectory,
        format: u32,
        survey: &Survey,
    ) -> Result<(), Blocked> {
        let marked = &old.marked;
        // A member without any peers has no cluster to rejoin.
        if survey.responses.is_empty() && survey.has_listened {
            return Err(StartError::Wal(wal::Error::Marked(marked.clone())).into());
        }
        let recover = "If a majority of the disks is lost, restore a backup, or inspect the remaining data \
                       directories to find the newest readable one";
        let Some((url, view)) = self.find_cluster(directory, survey)? else {
            return wait(
                OwnCluster,
                format!("{marked}. No other member responds; start the others, or check the network. {recover}"),
            );
        };

        let standing = old.standing(own, view);
        match standing {
            Standing::Listed(_) => {}
            Standing::Replaced(replaced) => self.check_replaced(replaced)?,
            // An operator lets a waiting member rejoin by removing its old ID. Without automatic
            // rejoining, a removal from before this start counts, too.
            Standing::Unknown if old.listed_by == view.cluster_id => {}
            Standing::Unknown if self.rejoins_manually && old.cluster_id == view.cluster_id => {}
            Standing::Unknown => {
                let why = format!(
                    "{marked}. The cluster of {url} does not list this member; to join that cluster, move the \
                     data directory aside and start again"
                );
                return wait(OwnCluster, why);
            }
        }

        if let Some(obstacle) = &old.obstacle {
            return wait(Operator, format!("{marked}. {obstacle}"));
        }
        let with_leader = survey.views().map(|(_, view)| view).filter(|view| view.leader.is_some());
        if !view.has_majority_in(with_leader) {
            return wait(Leader, format!("{marked}. The other members have no quorum; start them. {recover}"));
        }

        // At a new address, the member would join without replacing its old ID, which would remain
        // in the member list.
        let step = self.enter(own, directory.directory_id, format, url, view, survey)?;
        if let StartupStep::Join { replaces: None, .. } = step
            && let Standing::Listed(Member { id, urls }) = standing
            && !own.is_at(urls)
        {
            let urls = format_urls(urls);
            let why = format!(
                "{marked}. The cluster lists this member at {urls}; to rejoin from this address, remove member {id} \
                 from the cluster"
            );
            return wait(Operator, why);
        }
        Ok(())
    }

    /// Returns the ID of the cluster that the survey has found, if it lists the member of `old`.
    pub(super) fn listing_cluster(
        &self,
        own: &Member,
        old: &UnsafeDirectory,
        directory: &EmptyDirectory,
        survey: &Survey,
    ) -> Option<ClusterId> {
        let Ok(Some((_, view))) = self.find_cluster(directory, survey) else { return None };
        match old.standing(own, view) {
            Standing::Listed(_) => view.cluster_id,
            Standing::Replaced(_) | Standing::Unknown => None,
        }
    }

    /// Whether the flags name no other machine.
    pub(super) fn is_single(&self) -> bool {
        self.members.len() <= 1 && self.join.is_none()
    }

    /// Returns the newest view of the cluster that the seeds belong to.
    ///
    /// If no seed belongs to a cluster, there are two fallbacks. A healing member accepts its
    /// former cluster at any URL. A member with etcd's flags accepts a restored cluster that lists
    /// it as a former member.
    pub(super) fn find_cluster<'a>(
        &self,
        directory: &EmptyDirectory,
        survey: &'a Survey,
    ) -> Result<Option<(&'a PeerUrl, &'a ClusterView)>, Blocked> {
        let newest_view =
            |id| survey.views().filter(|(_, view)| view.cluster_id == Some(id)).max_by_key(|(_, view)| rank(view));
        // An inbound peer may belong to an unrelated cluster that once used this address. Such a
        // peer always blocks a bootstrap. But this member joins its cluster only if the flags name
        // no other machine, and there is thus no other source.
        let trusted = if self.is_single() { directory.former_peers.clone() } else { self.seeds() };
        let mut seeds = survey.views().filter(|(url, view)| trusted.contains(url) && view.cluster_id.is_some());
        let Some((url, first)) = seeds.next() else {
            let restored = survey.views().find(|(_, view)| self.is_former_member_of(view));
            let cluster_id = survey.former_cluster.or(restored.and_then(|(_, view)| view.cluster_id));
            return Ok(cluster_id.and_then(newest_view));
        };
        if let Some((other, _)) = seeds.find(|(_, other)| other.cluster_id != first.cluster_id) {
            let why = format!("{url} and {other} belong to different clusters; stop the members of the obsolete one");
            return wait(OwnCluster, why);
        }
        Ok(first.cluster_id.and_then(newest_view))
    }

    /// Whether this machine runs with etcd's flags, and was a member before the cluster of `view`
    /// was restored.
    fn is_former_member_of(&self, view: &ClusterView) -> bool {
        self.replaces_etcd && self.advertise.as_ref().is_some_and(|urls| view.had_member_at(urls))
    }

    /// Whether the flags or the log show that this machine belongs to the cluster of `view`. It is
    /// not enough that one URL of a longer list leads there, because that URL may be a typo.
    pub(super) fn belongs_to(&self, own: &Member, directory_id: u64, view: &ClusterView, survey: &Survey) -> bool {
        self.join.is_some()
            || self.members.len() <= 1
            || self.predecessor(own, directory_id, view, survey).is_some()
            || view.replaced_at(&own.urls).is_some()
            || self.is_former_member_of(view)
            || self.seeds_name_majority(view, survey)
    }

    /// Whether a majority of the voters in `view` is listed at a seed, or has responded at one.
    fn seeds_name_majority(&self, view: &ClusterView, survey: &Survey) -> bool {
        let seeds = self.seeds();
        let mut named = 0;
        for &voter in &view.voters {
            let is_listed = view.members.iter().any(|member| member.id == voter && member.is_at(&seeds));
            let has_responded = survey
                .views()
                .any(|(url, other)| seeds.contains(url) && other.id == voter && other.cluster_id == view.cluster_id);
            if is_listed || has_responded {
                named += 1;
            }
        }
        named >= quorum(view.voters.len())
    }

    /// Returns the member that the log lists at this machine, perhaps under another URL than the
    /// flags: by IP address instead of by name.
    fn predecessor<'a>(
        &self,
        own: &Member,
        directory_id: u64,
        view: &'a ClusterView,
        survey: &Survey,
    ) -> Option<&'a Member> {
        // A URL is an alias of this process if its report has this directory's ID. Seeds do not
        // count: they name other machines, and lead here only through a stale DNS record.
        let is_alias = |url: &PeerUrl| {
            matches!(survey.responses.get(url), Some(Ok(Report::Empty(empty))) if empty.directory_id == directory_id)
                && !url.is_loopback()
                && !self.seeds().contains(url)
        };
        view.member_at(&own.urls).or_else(|| view.members.iter().find(|member| member.urls.iter().any(is_alias)))
    }

    /// Decides how an empty directory enters the cluster whose newest `view` comes from `url`.
    fn enter(
        &self,
        own: &Member,
        directory_id: u64,
        format: u32,
        url: &PeerUrl,
        view: &ClusterView,
        survey: &Survey,
    ) -> Result<StartupStep, Blocked> {
        if !self.belongs_to(own, directory_id, view, survey) {
            let why = format!(
                "the cluster at {url} has the members {}, but this member's list lacks a majority of its voters. \
                 Correct the list, or add --join to join that cluster",
                format_members(&view.members)
            );
            return wait(OwnCluster, why);
        }
        if format < view.command_format {
            let failure = Conflict::TooOld { newest: format, used: view.command_format }.into();
            return Err(StartError::JoinRejected { url: url.clone(), failure }.into());
        }

        let start_as = |id| {
            let ClusterView { cluster_id, initial_members, members, .. } = view.clone();
            StartupStep::Create { id, cluster_id, initial_members, members }
        };
        // The cluster may already have assigned an ID to this directory.
        let assigned = view.members.iter().find(|member| view.directories.get(&member.id) == Some(&directory_id));
        if let Some(member) = assigned {
            return Ok(start_as(member.id));
        }

        let views = Vec::from_iter(survey.views().filter(|(_, other)| other.cluster_id == view.cluster_id));
        let Some(predecessor) = self.predecessor(own, directory_id, view, survey) else {
            if let Some(replaced) = view.replaced_at(&own.urls) {
                self.check_replaced(replaced)?;
            } else if self.replaces_etcd && self.join.is_some() && !view.had_member_at(&own.urls) {
                let why = format!(
                    "the cluster of {url} does not list this machine; to admit it, run `etcdctl member add NAME \
                     --peer-urls {}`",
                    own.urls[0].to_url(own.urls[0].asks_for_tls())
                );
                return wait(Operator, why);
            }
            return Ok(StartupStep::Join {
                url: choose_join_url(url, view, &views)?,
                member: own.clone(),
                replaces: None,
            });
        };

        // The leader replaces a member only if the join request names that member's URLs. So
        // request the predecessor's URLs if they differ from this member's. Once the new member
        // runs, it moves to its own URLs.
        let urls = if predecessor.is_at(&own.urls) { own.urls.clone() } else { predecessor.urls.clone() };
        let id = predecessor.id;
        if has_run_with_other_directory(id, directory_id, &views) {
            self.check_replacement(own, id, has_responded(id, &views))?;
            let url = choose_join_url(url, view, &views)?;
            return Ok(StartupStep::Join { url, member: Member { id: MemberId(0), urls }, replaces: Some(id) });
        }

        // The predecessor seems never to have started, so this member can take its ID. Only the
        // leader or all other voters together can confirm that: a lagging member may never have
        // been connected to the predecessor.
        let is_from_leader = view.leader == Some(view.id);
        let others_have_responded = view.voters.iter().all(|voter| *voter == id || has_responded(*voter, &views));
        if is_from_leader || (view.leader.is_none() && others_have_responded) {
            return Ok(start_as(id));
        }
        Ok(StartupStep::Join { url: choose_join_url(url, view, &views)?, member: Member { id, urls }, replaces: None })
    }

    /// Checks that this machine may replace member `id`, which the log lists at its address.
    fn check_replacement(&self, own: &Member, id: MemberId, has_responded: bool) -> Result<(), Blocked> {
        if has_responded {
            let why =
                format!("member {id} has moved away from this address, but the cluster has not recorded the move yet");
            return wait(FreeUrl, why);
        }
        // This member has just picked a free loopback port. The member that the log lists there may
        // only be stopped, and still have its data.
        if self.join.is_some() && self.members.is_empty() && self.advertise.is_none() && own.urls[0].is_loopback() {
            let why = format!(
                "the default peer URL {} belongs to member {id}; set --advertise-peer to a URL with another port. To \
                 replace that member instead, set it to this URL",
                own.urls[0]
            );
            return wait(FreeUrl, why);
        }
        if self.rejoins_manually {
            let why = format!(
                "member {id} has lost its data, and automatic rejoining is off. Check that its volume is mounted. If \
                 the data is gone, start once with --auto-rejoin true. Do not remove member {id} first, or it loses \
                 its role and settings"
            );
            return wait(Operator, why);
        }
        Ok(())
    }

    /// Checks that the machine of a replaced member may rejoin.
    fn check_replaced(&self, replaced: &ReplacedMember) -> Result<(), Blocked> {
        if !self.rejoins_manually {
            return Ok(());
        }
        let id = replaced.member.id;
        let advice = format!("To admit this machine under a new ID, remove member {id} from the cluster");
        wait(Operator, format!("member {id} was replaced, and automatic rejoining is off. {advice}"))
    }

    /// Bootstraps a new cluster, unless any other member may have data.
    fn bootstrap(&self, own: &Member, directory: &EmptyDirectory, survey: &Survey) -> Result<StartupStep, Blocked> {
        let listed = if self.members.is_empty() { vec![own.clone()] } else { self.members.clone() };
        // Only a member of the list may bootstrap, and only if it was not told to join.
        if self.join.is_some() || listed.iter().all(|entry| entry.id != own.id) {
            let hint = join_hint(survey);
            return wait(OwnCluster, format!("found no cluster to join ({}){hint}", survey.describe(&self.seeds())));
        }
        // Members cannot reach each other if one has only loopback URLs and another has none.
        for member in &listed {
            if let Some(reason) = listed.iter().find_map(|other| separation(member, other)) {
                return Err(StartError::Separated(reason).into());
            }
        }
        self.check_peers_are_new(own, directory, &listed, survey)?;

        let count = listed.len();
        // An unreachable machine may have the only copy of the data, so all members must respond.
        // The exception is raftexample's walkthrough, which has IDs and stays on one machine.
        let is_local = listed.iter().flat_map(|entry| &entry.urls).all(PeerUrl::is_loopback);
        let needed = if self.id.is_some() && is_local { quorum(count) } else { count };
        let is_reachable =
            |entry: &&Member| entry.id == own.id || entry.urls.iter().any(|url| survey.is_reachable(url, &own.urls));
        if listed.iter().filter(is_reachable).count() < needed {
            let found = survey.describe(&self.seeds());
            let why = format!(
                "a new cluster needs {needed} of its {count} members to be reachable, with empty data directories \
                 ({found})"
            );
            return wait(InitialMembers, why);
        }
        // Give former peers time to dial this address. A member on loopback skips that wait.
        if !survey.has_listened && !own.urls.iter().all(PeerUrl::is_loopback) {
            return wait(PeerWithData, "checking for an existing cluster before bootstrapping a new one");
        }
        // This comes last, because its advice to restore is wrong while a member may have data.
        check_no_obstacle(survey)?;
        Ok(StartupStep::Create { id: own.id, cluster_id: None, initial_members: listed.clone(), members: listed })
    }

    /// Checks that no peer may have data or knows of an earlier cluster, and that all seeds were
    /// started with the `listed` members.
    fn check_peers_are_new(
        &self,
        own: &Member,
        directory: &EmptyDirectory,
        listed: &[Member],
        survey: &Survey,
    ) -> Result<(), Blocked> {
        let mut empty = vec![directory];
        for (url, response) in &survey.responses {
            let their_list = match response {
                Err(DiscoveryError::Unreachable(_)) => continue,
                Err(error) => {
                    return wait(PeerWithData, format!("cannot check whether a peer already has data: {error}"));
                }
                Ok(Report::Loading { .. }) => return wait(PeerWithData, format!("{url} is loading its data")),
                Ok(Report::Member(view)) if view.cluster_id.is_some() => {
                    let why = format!(
                        "{url} belongs to an existing cluster; add that URL to the member list to join that \
                         cluster. If that cluster is obsolete, stop it and use a new data directory"
                    );
                    return wait(PeerWithData, why);
                }
                Ok(Report::Member(view))
                    if view.directories.get(&own.id).is_some_and(|id| *id != directory.directory_id) =>
                {
                    let why = format!(
                        "{url} reports that member {} used a different data directory before; the member cannot \
                         rejoin while that cluster has no leader, so start the other members",
                        own.id
                    );
                    return wait(PeerWithData, why);
                }
                Ok(Report::Member(view)) => &view.initial_members,
                Ok(Report::Empty(other)) => {
                    empty.push(other);
                    &other.listed
                }
            };
            if *their_list != listed && self.seeds().contains(url) {
                let theirs = format_members(their_list);
                let ours = format_members(listed);
                let why = format!(
                    "{url} was started with the members [{theirs}], and this member with [{ours}]; give all \
                     members the same list, in the same order"
                );
                return wait(InitialMembers, why);
            }
        }

        check_no_earlier_cluster(own, &empty, listed, survey)
    }
}

/// Checks that none of the members with an `empty` data directory knows of an earlier cluster.
fn check_no_earlier_cluster(
    own: &Member,
    empty: &[&EmptyDirectory],
    listed: &[Member],
    survey: &Survey,
) -> Result<(), Blocked> {
    let mut former_peers = empty.iter().flat_map(|empty| &empty.former_peers);
    if let Some(url) = former_peers.find(|url| !survey.is_reachable(url, &own.urls)) {
        let why = format!(
            "{url} has data from an existing cluster, but is unreachable; start that member. If that cluster \
             is obsolete, restart this member instead"
        );
        return wait(PeerWithData, why);
    }
    if empty.iter().any(|empty| empty.has_seen_cluster) {
        let why = if listed.len() == 1 {
            "this address belongs to an existing cluster; join through one of its members. If that cluster is \
             obsolete, use a new data directory"
        } else {
            "these members had a cluster, but no reachable member has its data; check that their volumes are \
             mounted. If the data is lost, restore a backup. To start over with an empty store, stop all members \
             and move their data directories aside"
        };
        return wait(PeerWithData, why);
    }
    Ok(())
}

/// Checks that neither this member's program nor a peer's forbids a bootstrap. A peer counts, because
/// it may be the only one that has mounted the backups.
fn check_no_obstacle(survey: &Survey) -> Result<(), Blocked> {
    if let Some(obstacle) = &survey.obstacle {
        return wait(PeerWithData, obstacle);
    }
    for (url, response) in &survey.responses {
        if let Ok(Report::Empty(EmptyDirectory { forbids_bootstrap: true, .. })) = response {
            let why = format!("{url} cannot rule out backups of an earlier cluster; see the status of that member");
            return wait(PeerWithData, why);
        }
    }
    Ok(())
}

/// Whether any of the `views` knows member `id` by a data directory other than `directory_id`.
///
/// A peer may have recorded `directory_id` itself, before a crash interrupted this member's
/// bootstrap.
fn has_run_with_other_directory(id: MemberId, directory_id: u64, views: &[(&PeerUrl, &ClusterView)]) -> bool {
    views.iter().any(|(_, view)| view.directories.get(&id).is_some_and(|known| *known != directory_id))
}

fn has_responded(id: MemberId, views: &[(&PeerUrl, &ClusterView)]) -> bool {
    views.iter().any(|(_, view)| view.id == id)
}

/// Returns advice for an operator whose member finds no cluster to join.
fn join_hint(survey: &Survey) -> &'static str {
    for response in survey.responses.values() {
        match response {
            Ok(_) | Err(DiscoveryError::Unreachable(_)) => {}
            Err(DiscoveryError::Unusable(_) | DiscoveryError::OtherProgram(_)) => {
                return ". If only one of a member's two ports has TLS, join through the peer URL";
            }
            // These errors explain themselves.
            Err(DiscoveryError::Untrusted(_) | DiscoveryError::NeedsTls(_) | DiscoveryError::OtherVersion(_)) => {
                return "";
            }
        }
    }
    ". Check that each URL names a running member of the intended cluster. To be reachable from other machines, a \
     member must advertise a peer URL other than loopback"
}

/// Returns the peer URL of a member that knows the leader. A seed may be a client URL.
fn choose_join_url(url: &PeerUrl, view: &ClusterView, views: &[(&PeerUrl, &ClusterView)]) -> Result<PeerUrl, Blocked> {
    let usable = views.iter().filter(|(url, view)| view.leader.is_some() && view.urls.contains(url));
    match usable.max_by_key(|(_, view)| rank(view)) {
        Some((url, _)) => Ok((*url).clone()),
        None if view.leader.is_none() => wait(
            Leader,
            format!(
                "{url} has data, but its cluster has no leader; start its other members. If a majority of the disks is \
                 lost, recover the cluster from that member"
            ),
        ),
        None => wait(
            Leader,
            format!(
                "the member at {url} advertises {}, which this machine cannot reach; check the network, or restart \
                 that member with a reachable peer URL",
                format_urls(&view.urls)
            ),
        ),
    }
}

/// Orders views from old to new. Among equals, the leader's is the newest.
fn rank(view: &ClusterView) -> (u64, bool) {
    (view.commit, view.leader == Some(view.id))
}

#[cfg(test)]
mod tests;
