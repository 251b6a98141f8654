//! The startup decision: a pure function of the flags, the data directory, the machine's addresses
//! and the peers' reports. `docs/design/startup.md` presents it as a table.

use std::collections::BTreeSet;

use super::survey::Survey;
use crate::channel::Conflict;
use crate::cluster::{ClusterId, Member, PeerUrl, format_members, format_urls, separation};
use crate::discovery::{ClusterView, DiscoveryError, EmptyDirectory, Report};
use crate::replica::options::{StartError, Startup};

/// How this machine can be addressed.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub host_name: String,
    /// The URLs in question that resolve to this machine.
    pub local_urls: BTreeSet<PeerUrl>,
    /// A peer URL with the source address of the route to the join URLs.
    pub routed_url: Option<PeerUrl>,
}

/// What a data directory that has taken part in a cluster knows.
#[derive(Debug, Clone)]
pub struct StoredMember {
    pub id: u64,
    /// Whether a restore or a disaster recovery created the directory.
    pub is_restored: bool,
    pub initial_members: Vec<Member>,
    pub members: Vec<Member>,
}

/// Why startup cannot continue.
#[derive(Debug)]
pub enum Blocked {
    /// Retry later, and tell the operator this reason.
    Wait(String),
    Fail(StartError),
}

impl From<StartError> for Blocked {
    fn from(error: StartError) -> Self {
        Blocked::Fail(error)
    }
}

fn wait<T>(reason: impl Into<String>) -> Result<T, Blocked> {
    Err(Blocked::Wait(reason.into()))
}

/// What an empty data directory does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Start as member `id`. Without a cluster ID, this bootstraps a new cluster.
    Create { id: u64, cluster_id: Option<ClusterId>, initial_members: Vec<Member>, members: Vec<Member> },
    /// Ask the member at this peer URL to add `member`. An ID of 0 asks for a new one.
    Join { url: PeerUrl, member: Member },
}

impl Startup {
    /// Returns the peer URLs of a member with data.
    pub(super) fn resume(&self, known: &StoredMember, machine: &Machine) -> Result<Vec<PeerUrl>, Blocked> {
        let logged = known.members.iter().find(|member| member.id == known.id);
        // A backup can be restored on any machine, so the flags decide until other members join.
        let is_restored_alone = known.is_restored && known.members.len() == 1;
        let has_moved = logged.is_some_and(|own| own.is_at(&self.moved_from));
        if let Some(logged) = logged.filter(|_| !is_restored_alone && !has_moved) {
            self.check_owner(known, logged)?;
        }
        let from_flags = || self.identify(machine).map(|own| own.urls);
        match logged.filter(|_| self.advertise.is_none()) {
            None => from_flags(),
            Some(own) if self.members.is_empty() && self.join.is_none() => self.bindable(&own.urls, machine),
            Some(_) if has_moved || is_restored_alone && !self.members.is_empty() => from_flags(),
            Some(own) if is_restored_alone && own.urls == [PeerUrl::default()] => from_flags(),
            // The directory has moved to another listed machine, which has another name.
            Some(own)
                if !machine.is_at(&own.urls)
                    && !self.members.is_empty()
                    && from_flags().is_ok_and(|urls| machine.is_at(&urls))
                    && (self.listen.is_none() || own.is_at(&self.seeds())) =>
            {
                from_flags()
            }
            Some(own) if machine.lacks(&own.urls).is_none() => Ok(own.urls.clone()),
            // The logged address is gone, has not been assigned yet, or belongs to a NAT gateway.
            Some(own) => match from_flags() {
                Ok(urls) if machine.lacks(&urls).is_none() => Ok(urls),
                _ => self.bindable(&own.urls, machine),
            },
        }
    }

    /// Checks that the flags refer to this directory's member and cluster. The list may be out of
    /// date, and a member that has replaced itself no longer has the ID of its position.
    fn check_owner(&self, known: &StoredMember, logged: &Member) -> Result<(), StartError> {
        let is_initial = !known.is_restored && known.initial_members.iter().any(|member| member.id == known.id);
        let is_own_entry = |id| self.members.iter().any(|entry| entry.id == id && entry.is_at(&logged.urls));
        if let Some(id) = self.id.filter(|id| is_initial && *id != known.id && !is_own_entry(*id)) {
            return Err(StartError::NotTheOwner { id, owner: known.id });
        }
        let is_listed = |member: &Member| self.members.iter().any(|entry| entry.is_at(&member.urls));
        if !self.members.is_empty() && !known.members.iter().chain(&known.initial_members).any(is_listed) {
            return Err(StartError::AnotherCluster { members: format_members(&known.members) });
        }
        Ok(())
    }

    /// Returns this member according to the flags alone. Its ID is 0 if they do not imply one.
    pub(super) fn identify(&self, machine: &Machine) -> Result<Member, Blocked> {
        let entry = self.own_entry(machine)?;
        let default_id = u64::from(self.members.is_empty() && self.join.is_none());
        let id = entry.map(|entry| entry.id).or(self.id).unwrap_or(default_id);
        let urls = match (&self.advertise, entry, &machine.routed_url) {
            (Some(urls), _, _) => urls.clone(),
            (None, Some(entry), _) => entry.urls.clone(),
            (None, None, _) if !self.members.is_empty() => {
                let (name, list) = (&machine.host_name, format_members(&self.members));
                return wait(format!(
                    "no entry of {list} matches the host name {name} or an address of this machine; correct the list, or \
                     set the member ID"
                ));
            }
            (None, None, _) if self.join.is_none() => vec![PeerUrl::default()],
            (None, None, Some(routed)) => vec![routed.clone()],
            (None, None, None) => return wait("there is no route to the cluster yet, or its name cannot be resolved"),
        };
        Ok(Member { id, urls: self.bindable(&urls, machine)? })
    }

    /// Finds this member in the list: by ID, advertised URL, host name or local address.
    fn own_entry(&self, machine: &Machine) -> Result<Option<&Member>, StartError> {
        let matching = |is_own: &dyn Fn(&PeerUrl) -> bool| -> Vec<&Member> {
            self.members.iter().filter(|entry| entry.urls.iter().any(is_own)).collect()
        };
        let advertised = matching(&|url| self.advertise.as_ref().is_some_and(|own| own.contains(url)));
        let (named, local) =
            (matching(&|url| machine.is_named(url)), matching(&|url| machine.local_urls.contains(url)));
        let found = [&advertised, &named, &local].into_iter().find(|found| found.len() == 1).map(|found| found[0]);
        let Some(id) = self.id else {
            return if found.is_none() && local.len() > 1 { Err(StartError::AmbiguousEntry) } else { Ok(found) };
        };
        let has_address = self.advertise.is_some() || self.listen.is_some();
        match (self.members.iter().find(|entry| entry.id == id), found) {
            (Some(entry), Some(here)) if here != entry && !local.contains(&entry) && !has_address => {
                Err(StartError::OtherMachine { id, here: here.id })
            }
            (entry, _) => self.check_id().map(|()| entry),
        }
    }

    /// Checks the ID. This needs only the flags, so a program can do it before it creates a data
    /// directory.
    ///
    /// # Errors
    ///
    /// Fails if the ID has no peer URL: it is neither in the member list nor advertised.
    pub fn check_id(&self) -> Result<(), StartError> {
        let Some(id) = self.id else { return Ok(()) };
        let has_default_url = self.members.is_empty() && (self.join.is_some() || id == 1);
        let has_url = has_default_url || self.advertise.is_some() || self.members.iter().any(|entry| entry.id == id);
        if has_url { Ok(()) } else { Err(StartError::NotListed { id }) }
    }

    fn bindable(&self, urls: &[PeerUrl], machine: &Machine) -> Result<Vec<PeerUrl>, Blocked> {
        match machine.lacks(urls).filter(|_| self.listen.is_none()) {
            Some(url) => {
                wait(format!("this machine does not have the address of {url} yet; behind NAT, set a listen address"))
            }
            None => Ok(urls.to_vec()),
        }
    }

    /// Decides what an empty data directory does. `own` is the result of [`Startup::identify`].
    pub(super) fn decide(
        &self,
        own: &Member,
        directory: &EmptyDirectory,
        format: u32,
        survey: &Survey,
    ) -> Result<Step, Blocked> {
        // A caller may belong to an unrelated cluster that once used this address. It blocks a
        // bootstrap, but only a single node, which has no other source, joins it.
        let is_single = self.members.len() <= 1 && self.join.is_none();
        let trusted = if is_single { directory.former_peers.clone() } else { self.seeds() };
        let mut clusters = survey
            .views()
            .filter(|(url, _)| trusted.contains(url))
            .filter_map(|(url, view)| Some((url, view.cluster_id?)));
        let Some((url, cluster_id)) = clusters.next() else { return self.bootstrap(own, directory, survey) };
        if let Some((other, _)) = clusters.find(|(_, other)| *other != cluster_id) {
            return wait(format!(
                "{url} and {other} belong to different clusters; stop the members of the obsolete one"
            ));
        }
        let views: Vec<_> = survey.views().filter(|(_, view)| view.cluster_id == Some(cluster_id)).collect();
        self.enter(own, directory.directory_id, format, &views, survey)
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
        // A seed stands for another machine, even if a stale DNS record leads here.
        let is_alias = |url: &PeerUrl| {
            matches!(survey.responses.get(url), Some(Ok(Report::Empty(empty))) if empty.directory_id == directory_id)
                && !url.is_loopback()
                && !self.seeds().contains(url)
        };
        view.member_at(&own.urls).or_else(|| view.members.iter().find(|member| member.urls.iter().any(is_alias)))
    }

    /// Enters the existing cluster that `views` describe.
    fn enter(
        &self,
        own: &Member,
        directory_id: u64,
        format: u32,
        views: &[(&PeerUrl, &ClusterView)],
        survey: &Survey,
    ) -> Result<Step, Blocked> {
        let rank = |(_, view): &&(_, &ClusterView)| (view.commit, view.id == view.leader);
        let (url, view) = *views.iter().max_by_key(rank).expect("a member has responded");
        if format < view.command_format {
            let failure = Conflict::TooOld { newest: format, used: view.command_format }.into();
            return Err(StartError::JoinRejected { url: url.clone(), failure }.into());
        }
        // A listed member that never started keeps its ID. Only the leader or all other voters
        // together can confirm that, because a lagging member may never have met it.
        let has_responded = |id: u64| views.iter().any(|(_, view)| view.id == id);
        let predecessor = self.predecessor(own, directory_id, view, survey);
        let id_at_url = predecessor.map(|member| member.id);
        // A peer may have met this very directory before a crash interrupted its bootstrap.
        let knows_other =
            |view: &ClusterView, id| view.directories.get(&id).is_some_and(|known| *known != directory_id);
        let never_started_id = id_at_url.filter(|id| !views.iter().any(|(_, view)| knows_other(view, *id)));
        let is_confirmed = |id: &u64| {
            view.id == view.leader
                || view.leader == 0 && view.voters.iter().all(|voter| voter == id || has_responded(*voter))
        };
        let assigned =
            view.members.iter().map(|member| member.id).find(|id| view.directories.get(id) == Some(&directory_id));
        if let Some(id) = assigned.or(never_started_id.filter(is_confirmed)) {
            let ClusterView { cluster_id, initial_members, members, .. } = view.clone();
            return Ok(Step::Create { id, cluster_id, initial_members, members });
        }
        if let Some(id) = id_at_url.filter(|_| never_started_id.is_none()) {
            if has_responded(id) {
                return wait(format!("member {id} has moved away from this address, but the log does not say so yet"));
            }
            // A port that happened to be free does not show that its member has lost its data.
            if self.join.is_some() && self.members.is_empty() && self.advertise.is_none() && own.urls[0].is_loopback() {
                return wait(format!(
                    "{} belongs to member {id}; advertise it to replace that member, or advertise another port",
                    own.urls[0]
                ));
            }
        }
        let preferred_id = if id_at_url.is_some() { never_started_id.unwrap_or(0) } else { own.id };
        // The leader replaces only a member at the requested URLs. Once it runs, the new member
        // moves to its own.
        let urls = predecessor.filter(|old| !old.is_at(&own.urls)).unwrap_or(own).urls.clone();
        // A join URL may be a client URL, but the request goes to a peer port.
        match views.iter().filter(|(url, view)| view.leader != 0 && view.urls.contains(url)).max_by_key(rank) {
            Some((url, _)) => Ok(Step::Join { url: (*url).clone(), member: Member { id: preferred_id, urls } }),
            None if view.leader == 0 => wait(format!(
                "{url} has data, but its cluster has no leader; start its other members. If a majority of the disks is \
                 lost, recover the cluster from that member"
            )),
            None => wait(format!(
                "the member at {url} advertises {}, which this machine cannot reach; restart it with a reachable peer URL",
                format_urls(&view.urls)
            )),
        }
    }

    /// Bootstraps a new cluster, unless any other member may have data.
    fn bootstrap(&self, own: &Member, directory: &EmptyDirectory, survey: &Survey) -> Result<Step, Blocked> {
        let listed = if self.members.is_empty() { vec![own.clone()] } else { self.members.clone() };
        if self.join.is_some() || listed.iter().all(|entry| entry.id != own.id) {
            let errors = || survey.responses.values().filter_map(|response| response.as_ref().err());
            let hint = match errors().find(|error| !matches!(error, DiscoveryError::Unreachable(_))) {
                None => ". A member on another machine must advertise a peer URL other than loopback",
                Some(DiscoveryError::Unusable(_)) => {
                    ". If only one of a member's two ports has TLS, join through the peer URL"
                }
                Some(_) => "",
            };
            return wait(format!("found no cluster to join ({}){hint}", survey.describe(&self.seeds())));
        }
        if let Some(reason) = listed.iter().find_map(|one| listed.iter().find_map(|other| separation(one, other))) {
            return Err(StartError::Separated(reason).into());
        }
        let mut empty = vec![directory];
        for (url, response) in &survey.responses {
            let their_list = match response {
                Err(DiscoveryError::Unreachable(_)) => continue,
                Err(error) => return wait(format!("a peer may have data: {error}")),
                Ok(Report::Loading) => return wait(format!("{url} is loading its data")),
                Ok(Report::Member(view)) if view.cluster_id.is_some() => {
                    return wait(format!(
                        "{url} belongs to an existing cluster; add it to the member list to join that cluster, or stop it \
                         and use a new data directory if the cluster is obsolete"
                    ));
                }
                Ok(Report::Member(view))
                    if view.directories.get(&own.id).is_some_and(|id| *id != directory.directory_id) =>
                {
                    return wait(format!(
                        "{url} knows member {} by another data directory, and has no leader yet",
                        own.id
                    ));
                }
                Ok(Report::Member(view)) => &view.initial_members,
                Ok(Report::Empty(other)) => {
                    empty.push(other);
                    &other.listed
                }
            };
            if *their_list != listed && self.seeds().contains(url) {
                let [theirs, ours] = [their_list, &listed].map(|list| format_members(list));
                return wait(format!(
                    "{url} was started with the members [{theirs}], and this member with [{ours}]; give all members the \
                     same list, in the same order"
                ));
            }
        }
        let is_up = |url: &PeerUrl| own.urls.contains(url) || survey.responses.get(url).is_some_and(Result::is_ok);
        if let Some(url) = empty.iter().flat_map(|empty| &empty.former_peers).find(|url| !is_up(url)) {
            return wait(format!(
                "{url} has data and is unreachable; start it, or restart this member if it is obsolete"
            ));
        }
        if empty.iter().any(|empty| empty.has_seen_cluster) {
            return wait(if listed.len() == 1 {
                "this address belongs to an existing cluster; join through one of its members. If that cluster is \
                 obsolete, use a new data directory"
            } else {
                "these members had a cluster, but no reachable member has its data; check that their volumes are \
                 mounted and start them, or restore a backup. To start over with an empty store, stop all members and \
                 move their data directories aside"
            });
        }
        let needed = if self.id.is_some() { listed.len() / 2 + 1 } else { listed.len() };
        if listed.iter().filter(|entry| entry.id == own.id || entry.urls.iter().any(is_up)).count() < needed {
            let (count, found) = (listed.len(), survey.describe(&self.seeds()));
            return wait(format!(
                "a new cluster needs {needed} of its {count} members to be reachable and empty ({found})"
            ));
        }
        if !survey.has_listened && !own.urls.iter().all(PeerUrl::is_loopback) {
            return wait("listening for members of an existing cluster before bootstrapping a new one");
        }
        Ok(Step::Create { id: own.id, cluster_id: None, initial_members: listed.clone(), members: listed })
    }
}

impl Machine {
    /// Whether one of the URLs has this machine's name or resolves to it.
    fn is_at(&self, urls: &[PeerUrl]) -> bool {
        urls.iter().any(|url| self.is_named(url) || url.is_loopback() || self.local_urls.contains(url))
    }

    /// Whether the URL has this machine's name. Either name may omit its domain.
    fn is_named(&self, url: &PeerUrl) -> bool {
        let (own, host) = (self.host_name.to_ascii_lowercase() + ".", format!("{}.", url.host()));
        url.has_name() && (own.starts_with(&host) || host.starts_with(&own))
    }

    /// Returns a URL whose IP address this machine does not have. A name may resolve later.
    fn lacks<'a>(&self, urls: &'a [PeerUrl]) -> Option<&'a PeerUrl> {
        urls.iter().find(|url| {
            !url.has_name()
                && !url.is_loopback()
                && !self.local_urls.contains(url)
                && self.routed_url.as_ref() != Some(url)
        })
    }
}

#[cfg(test)]
mod tests;
