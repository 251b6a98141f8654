//! Checks that a peer connects from an address that its certificate names, by etcd's rule. A copied
//! certificate is then useless on another machine.

use std::io;
use std::net::IpAddr;

use raftkv_tls::{NotAMember, PeerNames, Remote, annotate};
use tokio::task::JoinSet;
use tokio_rustls::rustls;

use crate::resolve::resolve;

/// Fails unless one of the subject alternative `names` is `address`, resolves to it, or matches its
/// reverse lookup.
pub async fn verify(names: Vec<String>, address: IpAddr, known: &PeerNames) -> io::Result<()> {
    if names.contains(&address.to_string()) || is_in_dns(&names, address, known).await {
        return Ok(());
    }
    let error = rustls::Error::from(NotAMember::OtherAddress(names, address));
    Err(annotate(io::Error::new(io::ErrorKind::InvalidData, error), Remote::Member))
}

/// Returns whether a forward or reverse DNS lookup links one of `names` to `address`. The lookups
/// run concurrently, because a certificate often has names that no server knows.
async fn is_in_dns(names: &[String], address: IpAddr, known: &PeerNames) -> bool {
    let names = Vec::from_iter(names.iter().filter(|name| name.parse::<IpAddr>().is_err()).cloned());
    if names.is_empty() {
        return false;
    }
    let mut lookups = JoinSet::new();
    // The system's reverse lookup returns only one name per address, unlike Go's, which etcd uses.
    // So also resolve each member host that matches a wildcard name.
    let mut hosts = known.member_hosts();
    hosts.retain(|host| names.iter().any(|name| matches(name, host)));
    hosts.extend(names.iter().filter(|name| !name.starts_with('*')).cloned());
    for host in hosts {
        let authority = format!("{host}:0");
        lookups.spawn(async move {
            resolve(&authority).await.is_ok_and(|found| found.iter().any(|found| found.ip() == address))
        });
    }
    lookups.spawn_blocking(move || {
        dns_lookup::lookup_addr(&address).is_ok_and(|host| names.iter().any(|name| matches(name, &host)))
    });
    while let Some(outcome) = lookups.join_next().await {
        if matches!(outcome, Ok(true)) {
            return true;
        }
    }
    false
}

/// As in etcd, a wildcard stands for any number of labels.
fn matches(name: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    if name.starts_with("*.") { host.ends_with(&name[1..]) } else { host == name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn address_is_named_or_resolved() {
        let known = PeerNames::default();
        known.set_hosts(["localhost".into()].into(), [].into());
        for (name, expected) in [("127.0.0.1", true), ("localhost", true), ("127.0.0.2", false), ("*.invalid", false)] {
            assert_eq!(verify(vec![name.into()], [127, 0, 0, 1].into(), &known).await.is_ok(), expected, "{name}");
        }
    }

    #[test]
    fn wildcard_matches_only_its_subdomains() {
        let hosts = ["KV-0.etcd.svc.", "a.b.etcd.svc", "etcd.svc", "my-etcd.svc"];
        assert_eq!(hosts.map(|host| matches("*.etcd.svc", host)), [true, true, false, false]);
    }
}
