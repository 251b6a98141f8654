//! Keeps the addresses current at which the ports without TLS listen.
//!
//! This module resolves the names and looks up the routes. `listen_rule` decides from them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use raftkv_cluster::{Member, MemberId, PeerUrl};
use raftkv_net::{Interface, OwnAddresses, interfaces, source_address};
use raftkv_transport::PeerEvent;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::listen::{is_own, look_up};
use super::listen_rule::{Facts, Route, neighbors, omits_private_networks};
use super::survey::describe;
use crate::options::Startup;

/// How often a running member looks for new addresses of its machine, such as a floating one.
const INTERFACE_INTERVAL: Duration = Duration::from_secs(1);
/// How often it resolves the host names again, once it has an address.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// The address that Debian's `/etc/hosts` gives the machine's own name.
const DEBIAN_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// The other members according to a log. Both lists are empty for a member without one.
#[derive(Debug, Clone, Default)]
pub struct OtherMembers {
    pub voters: Vec<Member>,
    /// A standby may be on any network, so learners have no say in the listen addresses.
    pub learners: Vec<Member>,
}

impl OtherMembers {
    /// Returns no members if the log does not list member `id` yet, because it is then out of date.
    pub fn of(id: MemberId, members: &[Member], voters: &[MemberId]) -> Self {
        if members.iter().all(|member| member.id != id) {
            return OtherMembers::default();
        }
        let others = members.iter().filter(|member| member.id != id).cloned();
        let (voters, learners) = others.partition(|member| voters.contains(&member.id));
        OtherMembers { voters, learners }
    }
}

/// The listen addresses of a member, and what they derive from.
pub struct OwnNetwork {
    pub own_urls: Vec<PeerUrl>,
    startup: Startup,
    /// The flags that would replace the search, for messages.
    flags: &'static str,
    /// The result of the listen rule. The ports also listen at the neighbors of these addresses.
    chosen: BTreeSet<IpAddr>,
    /// The last warning, so that it is logged once.
    warning: Option<String>,
    addresses: OwnAddresses,
}

impl OwnNetwork {
    /// Returns a network that publishes its results in `addresses`.
    pub fn new(own_urls: &[PeerUrl], startup: &Startup, flags: &'static str, addresses: OwnAddresses) -> Self {
        let (own_urls, startup) = (own_urls.to_vec(), startup.clone());
        OwnNetwork { own_urls, startup, flags, chosen: BTreeSet::new(), warning: None, addresses }
    }

    /// Chooses and publishes the addresses of a member that is starting.
    ///
    /// A port conflict at one of them fails the start. So their neighbors, at which a proxy may have
    /// the same port, are left to [`Self::follow`].
    pub async fn find(&mut self, others: &OtherMembers) -> Result<(), String> {
        let outcome = self.choose(others).await;
        self.addresses.set(self.chosen.clone());
        if self.chosen.is_empty() { outcome } else { Ok(()) }
    }

    /// Returns a task that follows the machine's addresses and the voters of the running `node`.
    pub fn follow(mut self, node: mpsc::Sender<PeerEvent>) -> impl Future<Output = ()> {
        self.publish();
        async move {
            let mut resolved_at = Instant::now();
            while !self.own_urls.iter().all(PeerUrl::is_loopback) {
                sleep(INTERFACE_INTERVAL).await;
                if self.chosen.is_empty() || resolved_at.elapsed() >= RESOLVE_INTERVAL {
                    let Some(view) = describe(&node).await else { return };
                    if let Err(why) = self.choose(&OtherMembers::of(view.id, &view.members, &view.voters)).await {
                        self.warn(format!("{why}. Until then, {}", self.describe_addresses()));
                    }
                    resolved_at = Instant::now();
                }
                self.publish();
            }
        }
    }

    /// Opens the chosen addresses and their neighbors.
    fn publish(&mut self) {
        if self.chosen.is_empty() {
            return;
        }
        let interfaces = match interfaces() {
            Ok(interfaces) => interfaces,
            Err(error) => return self.warn(format!("cannot list the machine's other addresses: {error}")),
        };
        let all = self.chosen.iter().copied().chain(neighbors(&self.chosen, &interfaces)).chain([DEBIAN_HOST]);
        self.addresses.set(all.filter(|ip| is_own(*ip)).collect());
    }

    /// Applies the listen rule. One usable URL is enough, because a member with several must survive
    /// the failure of a network. After an error, the previous addresses stay.
    async fn choose(&mut self, others: &OtherMembers) -> Result<(), String> {
        let mut chosen = BTreeSet::new();
        let mut failure = None;
        let is_alone = self.voter_urls(others).is_empty();
        for url in self.own_urls.iter().filter(|url| !url.is_loopback()) {
            // Without another voter, no route tells the network. The operator can, in the peer URL.
            let advice = (is_alone && url.has_name()).then(|| {
                format!("advertise this machine's IP address with --advertise-peer http://ADDRESS:{}", url.port())
            });
            match self.addresses_of(url, others).await {
                Ok(addresses) => {
                    if let Some(advice) = advice
                        && interfaces().is_ok_and(|interfaces| omits_private_networks(&addresses, &interfaces))
                    {
                        failure = Some(format!(
                            "{} resolves to no private address, and this machine has several private networks. To \
                             let members join on one of them, {advice}",
                            url.host()
                        ));
                    }
                    chosen.extend(addresses);
                }
                Err(why) => {
                    let flags = self.flags;
                    let advice = advice.map(|advice| format!("{advice}, ")).unwrap_or_default();
                    failure = Some(format!(
                        "cannot tell at which address to listen without TLS, because {why}. Correct that, {advice}or \
                         set {flags}"
                    ));
                }
            }
        }
        if chosen.is_empty() {
            return failure.map_or(Ok(()), Err);
        }

        if chosen != self.chosen {
            self.chosen = chosen;
            info!("{}; for other addresses, set {}", self.describe_addresses(), self.flags);
        }
        match failure {
            Some(failure) => self.warn(failure),
            None => self.warning = None,
        }
        Ok(())
    }

    async fn addresses_of(&self, url: &PeerUrl, others: &OtherMembers) -> Result<BTreeSet<IpAddr>, String> {
        let host = url.host();
        let own = resolve(url).await;
        if !url.has_name() {
            let addresses = BTreeSet::from_iter(own.into_iter().filter(|ip| is_own(*ip)));
            let is_missing = addresses.is_empty();
            return if is_missing {
                Err(format!("this machine does not have the address {host}"))
            } else {
                Ok(addresses)
            };
        }

        let voters = JoinSet::from_iter(self.voter_urls(others).into_iter().map(routes)).join_all().await;
        // An outage of DNS must not move a running member to another network.
        if !self.chosen.is_empty() && !voters.is_empty() && voters.iter().all(Vec::is_empty) {
            return Err("the name of no other voter resolves".to_owned());
        }
        let interfaces = interfaces().map_err(|error| format!("the interfaces cannot be listed ({error})"))?;
        // An IPv6 address cannot be bound until the kernel has checked it for duplicates.
        let is_usable = |interface: &Interface| interface.address.is_ipv4() || is_own(interface.address);
        let interfaces = Vec::from_iter(interfaces.into_iter().filter(is_usable));
        Facts { own: &own, voters: &voters, interfaces: &interfaces }.choose().ok_or_else(|| {
            if own.is_empty() {
                return format!("{host} does not resolve");
            }
            let others = list(&BTreeSet::from_iter(voters.iter().flatten().map(|route| route.to)));
            format!(
                "{host} resolves to {}, which does not identify one network of this machine (the other voters \
                 resolve to {others})",
                list(&own)
            )
        })
    }

    /// Returns the URLs of each other voter. Until the log has one, the flags stand in for it.
    fn voter_urls(&self, others: &OtherMembers) -> Vec<Vec<PeerUrl>> {
        let is_other = |member: &&Member| !member.is_at(&self.own_urls);
        let mut voters = Vec::from_iter(others.voters.iter().filter(is_other).map(|voter| voter.urls.clone()));
        if !voters.is_empty() {
            return voters;
        }

        let mut known = Vec::from_iter(others.learners.iter().flat_map(|learner| learner.urls.clone()));
        let listed = self.startup.members.iter().filter(is_other).filter(|member| !member.is_at(&known));
        voters.extend(listed.map(|member| member.urls.clone()));
        known.extend(voters.iter().flatten().chain(&self.own_urls).cloned());
        // A join URL may have the client port, so only its host identifies a member.
        for url in self.startup.join.iter().flatten() {
            if known.iter().all(|other| other.host() != url.host()) {
                known.push(url.clone());
                voters.push(vec![url.clone()]);
            }
        }
        voters
    }

    fn describe_addresses(&self) -> String {
        if self.chosen.is_empty() {
            return "accepting plaintext only on loopback".to_owned();
        }
        format!("accepting plaintext only on loopback and on the network of {}", list(&self.chosen))
    }

    fn warn(&mut self, warning: String) {
        if self.warning.as_ref() != Some(&warning) {
            warn!("{warning}");
            self.warning = Some(warning);
        }
    }
}

async fn resolve(url: &PeerUrl) -> Vec<IpAddr> {
    look_up(url).await.iter().map(|address| address.ip().to_canonical()).collect()
}

/// Returns the route to each address of a member.
async fn routes(urls: Vec<PeerUrl>) -> Vec<Route> {
    let mut routes = Vec::new();
    for url in &urls {
        routes.extend(resolve(url).await.into_iter().map(|to| Route { to, source: source_address(to) }));
    }
    routes
}

fn list<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> String {
    let addresses = Vec::from_iter(addresses.into_iter().map(IpAddr::to_string));
    if addresses.is_empty() { "nothing".to_owned() } else { addresses.join(" and ") }
}

#[cfg(test)]
mod tests;
