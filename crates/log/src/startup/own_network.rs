//! Finds the addresses at which a port without TLS listens: those on the network of this member's
//! own peer URLs. The machine's other interfaces may face the internet.
//!
//! For an IP address, that is the address itself. A host name is harder, because this machine may
//! resolve it differently than the others do. Say that the machine has 10.1.0.7/24 and a public
//! address, and another member is at 10.1.0.2:
//!
//! | The name resolves to | Usual cause | The member listens at |
//! |---|---|---|
//! | 10.1.0.7 | | 10.1.0.7 |
//! | 10.1.0.3 | A stale DNS record | 10.1.0.7, which is in that subnet |
//! | 127.0.1.1 | Debian's `/etc/hosts` | 10.1.0.7, which is in the other member's subnet |
//! | Both addresses | systemd's resolver, for the machine's own name | 10.1.0.7, likewise |
//! | Nothing | DNS is not ready | It waits. |
//!
//! If no subnet matches, as behind NAT, the member waits and asks for listen addresses. It never
//! falls back to the default route, which usually leads through the public interface.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use raftkv_cluster::PeerUrl;
use raftkv_net::{Interface, OwnAddresses, interfaces};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use super::listen::{is_own, look_up};

/// How often a running member resolves its own host names again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The URLs from which a member derives its listen addresses.
#[derive(Debug, Clone)]
pub struct OwnNetwork {
    pub own_urls: Vec<PeerUrl>,
    /// The URLs of the other members, as far as they are known.
    pub other_urls: BTreeSet<PeerUrl>,
    /// Receives the result.
    pub addresses: OwnAddresses,
    /// The flags that would replace the search, for messages.
    pub flags: &'static str,
}

impl OwnNetwork {
    /// Finds and publishes the addresses. One usable URL is enough, because a member with several
    /// must survive the failure of a network. After an error, the previous addresses stay.
    pub async fn refresh(&self) -> Result<(), String> {
        let flags = self.flags;
        let mut found = BTreeSet::new();
        let mut failure = None;
        for url in self.own_urls.iter().filter(|url| !url.is_loopback()) {
            match self.addresses_of(url).await {
                Ok(addresses) => found.extend(addresses),
                Err(why) => {
                    failure = Some(format!(
                        "cannot tell at which address to listen without TLS, because {why}. Correct that, or set {flags}"
                    ));
                }
            }
        }
        if found.is_empty() {
            return failure.map_or(Ok(()), Err);
        }

        let list = Vec::from_iter(found.iter().map(IpAddr::to_string)).join(" and ");
        if self.addresses.set(found) {
            info!("accepting plaintext only on loopback and at {list}; for other addresses, set {flags}");
            if let Some(failure) = failure {
                warn!("{failure}");
            }
        }
        Ok(())
    }

    /// Keeps the addresses current, so that a member stays reachable when its address changes.
    pub async fn follow(self) {
        if self.own_urls.iter().all(PeerUrl::is_loopback) {
            return;
        }
        loop {
            sleep(REFRESH_INTERVAL).await;
            if let Err(why) = self.refresh().await {
                warn!("keeping the previous listen addresses: {why}");
            }
        }
    }

    async fn addresses_of(&self, url: &PeerUrl) -> Result<BTreeSet<IpAddr>, String> {
        let host = url.host();
        let resolved = resolve(url.clone()).await;
        if resolved.is_empty() {
            return Err(format!("{host} does not resolve"));
        }
        if let [address] = resolved[..]
            && !address.is_loopback()
            && is_own(address)
        {
            return Ok([address].into());
        }
        if !url.has_name() {
            return Err(format!("this machine does not have the address {host}"));
        }

        let mut interfaces = interfaces().map_err(|error| format!("the interfaces cannot be listed ({error})"))?;
        // Within a subnet, prefer the address that the name has.
        interfaces.sort_by_key(|interface| !resolved.contains(&interface.address));
        if let Some(found) = by_own_name(&resolved, &interfaces) {
            return Ok(found);
        }
        let others = JoinSet::from_iter(self.other_urls.iter().cloned().map(resolve)).join_all().await;
        by_other_members(&resolved, &others, &interfaces).ok_or_else(|| {
            let list = Vec::from_iter(resolved.iter().map(IpAddr::to_string)).join(" and ");
            format!("{host} resolves to {list}, which does not identify one network of this machine")
        })
    }
}

async fn resolve(url: PeerUrl) -> Vec<IpAddr> {
    look_up(&url).await.iter().map(|address| address.ip().to_canonical()).collect()
}

/// Returns the listen addresses if those of the member's own name lead to exactly one subnet.
fn by_own_name(resolved: &[IpAddr], interfaces: &[Interface]) -> Option<BTreeSet<IpAddr>> {
    let found = Vec::from_iter(resolved.iter().filter_map(|ip| interface_for(*ip, interfaces)));
    let is_one_subnet = found.iter().all(|interface| found[0].is_in_subnet(interface.address));
    (!found.is_empty() && is_one_subnet).then(|| with_loopback(&found, resolved))
}

/// Returns the listen addresses in the subnets of the `others`, the addresses of each other member.
fn by_other_members(resolved: &[IpAddr], others: &[Vec<IpAddr>], interfaces: &[Interface]) -> Option<BTreeSet<IpAddr>> {
    // A URL that leads to this machine may be an alias of the ambiguous name.
    let is_remote = |ip: &&IpAddr| interfaces.iter().all(|interface| interface.address != **ip);
    let remote = others.iter().flatten().filter(is_remote);
    let found = Vec::from_iter(remote.filter_map(|ip| interface_for(*ip, interfaces)));

    let is_local = |addresses: &[IpAddr]| !addresses.is_empty() && addresses.iter().all(IpAddr::is_loopback);
    let all_are_local = is_local(resolved) && !others.is_empty() && others.iter().all(|other| is_local(other));
    (!found.is_empty() || all_are_local).then(|| with_loopback(&found, resolved))
}

/// Returns the interface that has this address, or else the first one in its subnet.
fn interface_for(ip: IpAddr, interfaces: &[Interface]) -> Option<&Interface> {
    if ip.is_loopback() {
        return None;
    }
    let exact = interfaces.iter().find(|interface| interface.address == ip);
    exact.or_else(|| interfaces.iter().find(|interface| interface.is_in_subnet(ip)))
}

/// Adds the loopback addresses of the name, such as 127.0.1.1, so that local clients can use it.
fn with_loopback(found: &[&Interface], resolved: &[IpAddr]) -> BTreeSet<IpAddr> {
    let loopback = resolved.iter().copied().filter(|ip| ip.is_ipv4() && ip.is_loopback());
    found.iter().map(|interface| interface.address).chain(loopback).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the listen addresses of a machine with a private, a floating and two public addresses.
    fn choose(own: &str, others: &[&str]) -> Option<String> {
        let parse = |list: &str| Vec::from_iter(list.split_whitespace().map(|ip| ip.parse::<IpAddr>().unwrap()));
        let interfaces =
            [("127.0.0.1", 8), ("203.0.113.7", 24), ("10.1.0.7", 24), ("10.1.0.99", 24), ("2001:db8::7", 64)]
                .map(|(address, prefix_bits)| Interface { address: parse(address)[0], prefix_bits });
        let others = Vec::from_iter(others.iter().map(|other| parse(other)));
        let found =
            by_own_name(&parse(own), &interfaces).or_else(|| by_other_members(&parse(own), &others, &interfaces));
        found.map(|found| Vec::from_iter(found.iter().map(IpAddr::to_string)).join(" "))
    }

    #[test]
    fn name_leads_to_the_private_address() {
        for (own, expected) in [
            ("10.1.0.7", "10.1.0.7"),
            ("10.1.0.99", "10.1.0.99"),
            ("10.1.0.3", "10.1.0.7"),
            ("127.0.1.1", "10.1.0.7 127.0.1.1"),
            ("203.0.113.7 10.1.0.7", "10.1.0.7"),
            ("10.1.0.7 2001:db8::7", "10.1.0.7"),
        ] {
            assert_eq!(choose(own, &["10.1.0.2", "", "203.0.113.7"]).as_deref(), Some(expected), "{own}");
        }
    }

    #[test]
    fn members_on_one_machine_use_loopback() {
        assert_eq!(choose("127.0.0.2", &["127.0.0.3"]).as_deref(), Some("127.0.0.2"));
    }

    #[test]
    fn ambiguous_name_opens_no_interface() {
        assert_eq!(choose("198.51.100.1", &["198.51.100.2"]), None, "behind NAT");
        assert_eq!(choose("127.0.1.1", &["10.2.0.2"]), None, "the other member is behind a router");
        assert_eq!(choose("127.0.1.1", &[""]), None, "the other member's name does not resolve yet");
        assert_eq!(choose("127.0.1.1", &[]), None, "a single member");
        assert_eq!(choose("203.0.113.7 10.1.0.7", &[]), None);
    }
}
