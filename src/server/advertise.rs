//! The name and addresses that a member advertises, and the hosts in its certificate.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use raftkv_config::Config;
use raftkv_log::{ClientUrl, MemberId, PeerUrl, Prepared};
use raftkv_net::{Port, Tls, source_address};
use raftkv_store::Store;
use rustix::system::uname;

use super::listen::Ports;

/// Where clients and other members reach a member. If it has several URLs, these are the first
/// ones.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Addresses {
    /// The URL for HTTP and etcd clients, such as `http://127.0.0.1:9121`. With TLS, it begins with
    /// `https://`.
    pub client_url: String,
    /// `HOST:PORT` for Redis clients, if the member has a Redis port.
    pub redis_address: Option<String>,
    /// The URL for other members.
    pub peer_url: PeerUrl,
}

/// What a member advertises: the values of its flags, or their defaults.
pub struct Advertised {
    name: String,
    pub peer_urls: Vec<PeerUrl>,
    client_urls: Vec<ClientUrl>,
    redis_address: Option<String>,
    /// The hosts by which clients may reach the member.
    pub hosts: BTreeSet<String>,
}

impl Advertised {
    pub fn new(config: &Config, id: MemberId, own_urls: &[PeerUrl], ports: &Ports) -> io::Result<Self> {
        let addresses = ports.http_addresses()?;
        let reachable = addresses.iter().find(|address| !address.ip().is_loopback());
        let mut local = *reachable.unwrap_or(&addresses[0]);
        // Without --listen, the port follows the peer URL's host, whose address may change.
        if config.listen.is_none() && !own_urls.iter().all(PeerUrl::is_loopback) {
            local.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        let client_url = client_url(local, own_urls);
        let default_redis_address = ports.redis_address()?.map(|local| redis_address(local, own_urls));
        let redis_address = config.advertise_redis.clone().or(default_redis_address);

        let mut hosts = hosts(config);
        hosts.extend(own_urls.iter().map(|url| url.host().to_owned()));
        hosts.insert(client_url.host().to_owned());
        if let Some((host, _)) = redis_address.as_ref().and_then(|address| address.rsplit_once(':')) {
            hosts.insert(host.to_owned());
        }
        Ok(Advertised {
            name: config.name.clone().unwrap_or_else(|| name(id, own_urls)),
            peer_urls: own_urls.to_vec(),
            client_urls: config.advertise_client.clone().unwrap_or_else(|| vec![client_url]),
            redis_address,
            hosts,
        })
    }

    /// Passes the name and the addresses to the log, which publishes them in the member list.
    pub fn describe(&self, log: &mut Prepared<Store>) {
        log.describe(self.name.clone(), self.client_urls.clone());
        if let Some(address) = &self.redis_address {
            log.advertise(raftkv_redis::PROTOCOL, address.clone());
        }
    }

    pub fn addresses(&self, tls: &Tls) -> Addresses {
        Addresses {
            client_url: self.client_urls[0].for_client(tls.secures(Port::Client)),
            redis_address: self.redis_address.clone(),
            peer_url: self.peer_urls[0].clone(),
        }
    }

    /// Returns the hosts that a browser may name in its requests.
    pub fn host_names(&self) -> Vec<String> {
        let short_host_name = host_name().split('.').next().map(str::to_owned);
        self.hosts.iter().cloned().chain(short_host_name).collect()
    }
}

/// Returns the default member name. Members on loopback may share a host name, so they use their
/// ID.
fn name(id: MemberId, own_urls: &[PeerUrl]) -> String {
    if own_urls.iter().all(PeerUrl::is_loopback) { format!("member-{id}") } else { host_name() }
}

fn host_name() -> String {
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
    for address in config.listen.iter().flatten().chain(&config.listen_redis).chain(&config.advertise_redis) {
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
fn client_url(local: SocketAddr, own_urls: &[PeerUrl]) -> ClientUrl {
    let peer = own_urls.iter().find(|url| !url.is_loopback());
    let host = match (local.ip().to_canonical(), peer) {
        (ip, Some(url)) if ip.is_unspecified() => url.host().to_owned(),
        (ip, None) if ip.is_unspecified() => host(own_address()),
        (ip, _) => host(ip),
    };
    ClientUrl::parse(&format!("http://{host}:{}", local.port())).expect("a host and a port make a URL")
}

/// Returns `HOST:PORT` of the Redis port, which listens on `local`. See [`client_url`] for the
/// host.
fn redis_address(local: SocketAddr, own_urls: &[PeerUrl]) -> String {
    format!("{}:{}", client_url(local, own_urls).host(), local.port())
}

/// Returns an address as the host of a URL.
fn host(ip: IpAddr) -> String {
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
        assert_eq!(name(MemberId(3), &urls(&["http://127.0.0.1:1"])), "member-3");
        assert_ne!(name(MemberId(3), &urls(&["http://10.0.0.1:1"])), "member-3");
    }
}
