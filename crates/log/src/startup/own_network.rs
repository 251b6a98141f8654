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
//! | The public address | A hosting provider's `/etc/hosts` | It waits, because the other member contradicts that. |
//! | Nothing | DNS is not ready | It waits. |
//!
//! If no subnet matches, as behind NAT, or if several do, the member waits and asks for listen
//! addresses. It never falls back to the default route, which usually leads to the internet.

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

        let list = list(&found);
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
        if !url.has_name() {
            let addresses = is_own(resolved[0]).then(|| BTreeSet::from_iter(resolved));
            return addresses.ok_or_else(|| format!("this machine does not have the address {host}"));
        }

        let interfaces = interfaces().map_err(|error| format!("the interfaces cannot be listed ({error})"))?;
        let others = JoinSet::from_iter(self.other_urls.iter().cloned().map(resolve)).join_all().await;
        choose(&resolved, &others, &interfaces).ok_or_else(|| {
            let own = list(&resolved);
            let others = list(&BTreeSet::from_iter(others.into_iter().flatten()));
            format!(
                "{host} resolves to {own}, which does not identify one network of this machine (the other members \
                 resolve to {others})"
            )
        })
    }
}

async fn resolve(url: PeerUrl) -> Vec<IpAddr> {
    look_up(&url).await.iter().map(|address| address.ip().to_canonical()).collect()
}

fn list<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> String {
    let addresses = Vec::from_iter(addresses.into_iter().map(IpAddr::to_string));
    if addresses.is_empty() { "nothing".to_owned() } else { addresses.join(" and ") }
}

/// Returns the listen addresses for a name with the addresses `own`, or `None` if they are ambiguous.
/// `others` has the addresses of each other member.
fn choose(own: &[IpAddr], others: &[Vec<IpAddr>], interfaces: &[Interface]) -> Option<BTreeSet<IpAddr>> {
    // A URL that leads to this machine may be an alias of the name in question.
    let is_remote = |ip: &&IpAddr| interfaces.iter().all(|interface| interface.address != **ip);
    let remote = others.iter().flatten().filter(is_remote);
    let toward_others = Vec::from_iter(remote.filter_map(|ip| interface_for(*ip, interfaces)));

    let mut found = Vec::from_iter(own.iter().filter_map(|ip| interface_for(*ip, interfaces)));
    let is_confirmed = !toward_others.is_empty();
    if found.is_empty() {
        found = toward_others;
    } else if is_confirmed {
        found.retain(|named| toward_others.iter().any(|other| other.is_in_subnet(named.address)));
    }

    // A network may have an IPv4 and an IPv6 subnet, if the other members use both.
    let is_same_network = |one: &Interface, other: &Interface| {
        one.is_in_subnet(other.address) || (is_confirmed && one.address.is_ipv4() != other.address.is_ipv4())
    };
    let is_one_network = found.iter().all(|one| found.iter().all(|other| is_same_network(one, other)));
    let is_local = |addresses: &[IpAddr]| !addresses.is_empty() && addresses.iter().all(IpAddr::is_loopback);
    let all_are_local = is_local(own) && !others.is_empty() && others.iter().all(|other| is_local(other));
    if !is_one_network || (found.is_empty() && !all_are_local) {
        return None;
    }

    // With an address such as 127.0.1.1, local clients can use the name too.
    let loopback = own.iter().copied().filter(|ip| ip.is_ipv4() && ip.is_loopback());
    Some(found.iter().map(|interface| interface.address).chain(loopback).collect())
}

/// Returns the interface that has this address, or else the first one in its subnet.
fn interface_for(ip: IpAddr, interfaces: &[Interface]) -> Option<&Interface> {
    if ip.is_loopback() {
        return None;
    }
    let exact = interfaces.iter().find(|interface| interface.address == ip);
    exact.or_else(|| interfaces.iter().find(|interface| interface.is_in_subnet(ip)))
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
        let found = super::choose(&parse(own), &others, &interfaces);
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
    fn own_address_needs_no_member_in_its_subnet() {
        assert_eq!(choose("10.1.0.7", &["10.2.0.2", ""]).as_deref(), Some("10.1.0.7"));
    }

    #[test]
    fn dual_stack_network_gets_both_addresses() {
        let found = choose("10.1.0.7 2001:db8::7", &["10.1.0.2 2001:db8::2"]);
        assert_eq!(found.as_deref(), Some("10.1.0.7 2001:db8::7"));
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
        assert_eq!(choose("203.0.113.7", &["10.1.0.2"]), None, "a hosting provider's /etc/hosts");
        assert_eq!(choose("127.0.1.1", &["10.1.0.2", "203.0.113.2"]), None, "one member's entry is wrong");
        assert_eq!(choose("10.1.0.7 2001:db8::7", &[]), None);
        assert_eq!(choose("127.0.1.1", &[]), None, "a single member");
        assert_eq!(choose("203.0.113.7 10.1.0.7", &[]), None);
    }
}
