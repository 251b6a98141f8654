//! Chooses the addresses at which a port without TLS listens. The functions here do no I/O.
//!
//! An IP address in the peer URL decides alone. A host name does not, because a machine may resolve
//! its own name differently than the others do: Debian maps it to 127.0.1.1, a hosting provider to
//! the public address, and a stale record to a former one. So the member asks the routing table
//! from which address it reaches the other voters, and takes the most frequent answer for each IP
//! family.
//!
//! A route alone is no proof, because the default route takes over when a DNS record is wrong or a
//! VPN is down. So a route with a public address at either end needs [more
//! evidence](Facts::is_cluster_public).

use std::collections::BTreeSet;
use std::net::IpAddr;

use raftkv_net::Interface;

/// How container engines and hypervisors start the names of the bridges for their guests.
const GUEST_BRIDGES: &[&str] = &["cni", "docker", "flannel", "incusbr", "lxcbr", "lxdbr", "podman", "virbr"];

/// An address of another voter, and the address from which the kernel would connect to it.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    pub to: IpAddr,
    pub source: Option<IpAddr>,
}

/// What a member knows about a host name in its own peer URL.
pub struct Facts<'a> {
    /// The addresses of that name.
    pub own: &'a [IpAddr],
    /// The routes to each other voter. A voter whose name does not resolve has none.
    pub voters: &'a [Vec<Route>],
    pub interfaces: &'a [Interface],
}

/// A route that the member might listen on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    source: IpAddr,
    /// Whether both ends are private.
    is_private: bool,
}

impl Facts<'_> {
    /// Returns the listen addresses, or `None` if the facts do not tell.
    pub fn choose(&self) -> Option<BTreeSet<IpAddr>> {
        // With an address such as 127.0.1.1, local clients can use the name too.
        let loopback = self.own.iter().copied().filter(|ip| ip.is_ipv4() && ip.is_loopback());
        let is_own_loopback = !self.own.is_empty() && self.own.iter().all(IpAddr::is_loopback);
        let is_local = |routes: &Vec<Route>| !routes.is_empty() && routes.iter().all(|route| self.is_local(route.to));
        let is_alone = self.voters.iter().all(is_local);
        if is_own_loopback && is_alone && !self.voters.is_empty() {
            return Some(loopback.collect());
        }

        let mut chosen = BTreeSet::from_iter(self.most_used(IpAddr::is_ipv4));
        chosen.extend(self.most_used(IpAddr::is_ipv6));
        chosen.extend(self.named().filter(|ip| is_private(*ip) && !self.is_contradicted(*ip)));
        let only_private = self.only_private_network();
        if chosen.is_empty() && is_alone && self.named().next().is_some() {
            // The name is public. If a provider's hosts file says so, new members come by the
            // private network.
            chosen.extend(self.named().chain(only_private));
        }
        if chosen.is_empty() && is_own_loopback && self.routes().next().is_none() {
            chosen.extend(only_private);
        }
        (!chosen.is_empty()).then(|| chosen.into_iter().chain(loopback).collect())
    }

    /// Returns the source addresses of one IP family that reach the most voters. In a tie, a private
    /// route wins, and then an address of the own name.
    fn most_used(&self, is_of_family: fn(&IpAddr) -> bool) -> Vec<IpAddr> {
        let mut ranked = Vec::new();
        for candidate in BTreeSet::from_iter(self.routes().filter_map(|route| self.candidate(route))) {
            let is_reached = |routes: &&Vec<Route>| self.candidates_to(routes).contains(&candidate);
            let votes = self.voters.iter().filter(is_reached).count();
            let Candidate { source, is_private } = candidate;
            if is_of_family(&source) && (is_private || self.is_cluster_public(source, votes)) {
                ranked.push(((votes, is_private, self.is_named(source)), source));
            }
        }
        let best = ranked.iter().map(|(rank, _)| *rank).max();
        ranked.into_iter().filter(|(rank, _)| Some(*rank) == best).map(|(_, source)| source).collect()
    }

    /// Returns the candidates that reach one voter. If one of them is private, the voter needs no
    /// public one, not even in the other IP family.
    fn candidates_to(&self, routes: &[Route]) -> Vec<Candidate> {
        let all = routes.iter().filter_map(|route| self.candidate(route));
        let (private, public): (Vec<_>, Vec<_>) = all.partition(|candidate| candidate.is_private);
        if private.is_empty() { public } else { private }
    }

    /// Returns `None` for a route that exists only because the right one is missing.
    fn candidate(&self, route: &Route) -> Option<Candidate> {
        let source = route.source.filter(|_| !self.is_local(route.to))?;
        let is_leaving_private_network = is_private(route.to) && !is_private(source);
        // The name's address is on a VPN that is down, or on a NAT gateway.
        let lacks_own_network =
            self.has_private_name() && self.named().next().is_none() && !self.shares_subnet(source, route.to);
        let candidate = Candidate { source, is_private: is_private(route.to) };
        (!is_leaving_private_network && !lacks_own_network).then_some(candidate)
    }

    /// Returns whether `votes` voters with public addresses justify listening at `source`.
    ///
    /// They must be most of the voters that resolve. One DNS record is not enough, unless the own
    /// name is public too, or the machine is on no other network.
    fn is_cluster_public(&self, source: IpAddr, votes: usize) -> bool {
        let resolved = self.voters.iter().filter(|routes| routes.iter().any(|route| !self.is_local(route.to))).count();
        let is_confirmed = votes > 1 || self.has_public_name() || !self.has_private_address_outside(source);
        2 * votes > resolved && is_confirmed && !self.has_private_name()
    }

    /// Returns whether the voters are evidently on another network than an address of the own name:
    /// on an attached one, or on that of another address of the name.
    fn is_contradicted(&self, named: IpAddr) -> bool {
        let mut is_elsewhere = false;
        for route in self.routes().filter(|route| is_private(route.to)) {
            let Some(source) = route.source else { continue };
            if self.shares_subnet(source, named) {
                return false;
            }
            is_elsewhere |= self.shares_subnet(source, route.to) || self.is_named(source);
        }
        is_elsewhere
    }

    /// Returns the routes to other machines.
    fn routes(&self) -> impl Iterator<Item = &Route> {
        self.voters.iter().flatten().filter(|route| !self.is_local(route.to))
    }

    /// Returns the machine's addresses that the own name has. For a stale record, that is the
    /// machine's address in the same subnet.
    fn named(&self) -> impl Iterator<Item = IpAddr> {
        self.own.iter().filter(|ip| !ip.is_loopback()).filter_map(|ip| {
            let exact = self.interfaces.iter().find(|interface| interface.address == *ip);
            let found = exact.or_else(|| self.interfaces.iter().find(|interface| is_neighbor(interface, *ip)));
            Some(found?.address)
        })
    }

    fn is_named(&self, source: IpAddr) -> bool {
        self.named().any(|named| self.shares_subnet(source, named))
    }

    fn has_public_name(&self) -> bool {
        self.own.iter().any(|ip| !ip.is_loopback() && !is_private(*ip))
    }

    /// Returns whether the own name has a private address, and no public one.
    fn has_private_name(&self) -> bool {
        self.own.iter().copied().any(is_private) && !self.has_public_name()
    }

    /// Returns an address on the only private network by which other machines can come.
    fn only_private_network(&self) -> Option<IpAddr> {
        let interfaces = Vec::from_iter(self.interfaces.iter().filter(|one| !is_guest_bridge(&one.name)).cloned());
        let host = Facts { interfaces: &interfaces, ..*self };
        host.private_addresses().filter(|ip| !host.has_private_address_outside(*ip)).min()
    }

    fn private_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.interfaces.iter().map(|interface| interface.address).filter(|ip| is_private(*ip))
    }

    /// Returns whether the machine is on a private network besides that of `own`. An IPv6 subnet
    /// does not count beside an IPv4 address, because both are usually the same network.
    fn has_private_address_outside(&self, own: IpAddr) -> bool {
        self.private_addresses().any(|ip| (ip.is_ipv4() || own.is_ipv6()) && !self.shares_subnet(own, ip))
    }

    fn is_local(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.interfaces.iter().any(|interface| interface.address == ip)
    }

    fn shares_subnet(&self, own: IpAddr, other: IpAddr) -> bool {
        shares_subnet(self.interfaces, own, other)
    }
}

/// Returns the machine's addresses in the subnets of the `chosen` ones, such as a floating address.
pub fn neighbors(chosen: &BTreeSet<IpAddr>, interfaces: &[Interface]) -> Vec<IpAddr> {
    let is_on_network =
        |ip: &IpAddr| !ip.is_loopback() && chosen.iter().any(|own| shares_subnet(interfaces, *own, *ip));
    interfaces.iter().map(|interface| interface.address).filter(is_on_network).collect()
}

/// Returns whether other machines could come by a private network, but none is `chosen`.
pub fn omits_private_networks(chosen: &BTreeSet<IpAddr>, interfaces: &[Interface]) -> bool {
    let is_private_network = |interface: &Interface| is_private(interface.address) && !is_guest_bridge(&interface.name);
    !chosen.iter().copied().any(is_private) && interfaces.iter().any(is_private_network)
}

/// Returns whether `other` is in the subnet of the machine's address `own`.
fn shares_subnet(interfaces: &[Interface], own: IpAddr, other: IpAddr) -> bool {
    own == other || interfaces.iter().any(|interface| interface.address == own && is_neighbor(interface, other))
}

/// A wrong netmask must not make a public address the neighbor of a private one.
fn is_neighbor(interface: &Interface, ip: IpAddr) -> bool {
    interface.is_in_subnet(ip) && is_private(interface.address) == is_private(ip)
}

/// Returns whether an interface leads only to this machine's containers or virtual machines.
fn is_guest_bridge(name: &str) -> bool {
    // Docker names a further bridge after the ID of its network. A name like `br-lan` is not Docker's.
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    GUEST_BRIDGES.iter().any(|prefix| name.starts_with(prefix)) || name.strip_prefix("br-").is_some_and(is_network_id)
}

/// Returns whether the internet has no route to an address, other than loopback.
fn is_private(ip: IpAddr) -> bool {
    match ip {
        // VPNs such as Tailscale use 100.64.0.0/10, the shared address space of RFC 6598.
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

#[cfg(test)]
mod tests;
