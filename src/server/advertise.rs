//! The name and addresses that a member advertises by default, and the hosts in its certificate.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use raftkv_log::{ClientUrl, PeerUrl};
use raftkv_net::source_address;
use rustix::system::uname;

use crate::config::Config;

/// Returns the default member name. Members on loopback may share a host name, so they use their
/// ID.
pub fn name(id: u64, own_urls: &[PeerUrl]) -> String {
    if own_urls.iter().all(PeerUrl::is_loopback) { format!("member-{id}") } else { host_name() }
}

pub fn host_name() -> String {
    uname().nodename().to_string_lossy().into_owned()
}

/// Returns the hosts by which clients may reach this member, as far as the flags tell.
pub fn hosts(config: &Config) -> BTreeSet<String> {
    let mut hosts = BTreeSet::from(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    hosts.insert(host_name());
    hosts.insert(own_address().to_string());
    for member in config.cluster.iter().filter(|member| Some(member.id) == config.id) {
        hosts.extend(member.urls.iter().map(|url| url.host().to_owned()));
    }
    hosts.extend(config.advertise_peer.iter().flatten().map(|url| url.host().to_owned()));
    hosts.extend(config.advertise_client.iter().flatten().map(|url| url.host().to_owned()));
    for address in [&config.listen, &config.listen_redis, &config.advertise_redis].into_iter().flatten() {
        if let Some((host, _)) = address.rsplit_once(':')
            && !["0.0.0.0", "[::]"].contains(&host)
        {
            hosts.insert(host.to_owned());
        }
    }
    hosts.extend(config.tls.tls_name.iter().flatten().cloned());
    hosts
}

/// Returns the URL of the client port, which listens on `local`. Its scheme is `http://`, and
/// clients that use TLS see it with `https://`.
///
/// Clients cannot connect to a wildcard address, so it is replaced with the host of a peer URL. If
/// all peer URLs are on loopback, the machine's own address is used.
pub fn client_url(local: SocketAddr, own_urls: &[PeerUrl]) -> ClientUrl {
    let peer = own_urls.iter().find(|url| !url.is_loopback());
    let host = match (local.ip().to_canonical(), peer) {
        (ip, Some(url)) if ip.is_unspecified() => url.host().to_owned(),
        (ip, None) if ip.is_unspecified() => host(own_address()),
        (ip, _) => host(ip),
    };
    ClientUrl::parse(&format!("http://{host}:{}", local.port())).expect("a host and a port make a URL")
}

/// Returns `HOST:PORT` of the Redis port, which listens on `local`. See [`client_url`] for the host.
pub fn redis_address(local: SocketAddr, own_urls: &[PeerUrl]) -> String {
    format!("{}:{}", client_url(local, own_urls).host(), local.port())
}

/// Returns an address as the host of a URL.
pub fn host(ip: IpAddr) -> String {
    if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() }
}

/// Returns the source address of the default route, or loopback if there is none.
fn own_address() -> IpAddr {
    // These addresses are reserved for documentation, so only the default route leads to them.
    let ipv4 = Ipv4Addr::new(192, 0, 2, 1);
    let ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
    let source = source_address(ipv4.into()).or_else(|| source_address(ipv6.into()));
    source.unwrap_or(Ipv4Addr::LOCALHOST.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(urls: &[&str]) -> Vec<PeerUrl> {
        urls.iter().map(|url| PeerUrl::parse(url).unwrap()).collect()
    }

    #[test]
    fn client_url_is_reachable_from_other_machines() {
        let url = |local: &str, peers| client_url(local.parse().unwrap(), &urls(peers)).to_string();
        assert_eq!(url("127.0.0.1:80", &["http://10.0.0.1:1"]), "http://127.0.0.1:80", "it serves this machine only");
        assert_eq!(url("[::1]:80", &[]), "http://[::1]:80");
        assert_eq!(url("10.0.0.7:80", &["http://10.0.0.1:1"]), "http://10.0.0.7:80");
        for all in ["0.0.0.0:80", "[::]:80"] {
            assert_eq!(url(all, &["http://127.0.0.1:1", "http://kv-1:1"]), "http://kv-1:80");
            assert_ne!(url(all, &["http://127.0.0.1:1"]), format!("http://{all}"), "a wildcard is unreachable");
        }
    }

    #[test]
    fn member_on_loopback_is_named_by_its_id() {
        assert_eq!(name(3, &urls(&["http://127.0.0.1:1"])), "member-3");
        assert_ne!(name(3, &urls(&["http://10.0.0.1:1"])), "member-3");
    }
}
