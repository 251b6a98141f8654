//! Finds this machine's addresses, and binds the peer port.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use raftkv_cluster::PeerUrl;
use raftkv_net::{BindError, Listener, OwnAddresses, resolve, source_address};
use tokio::net::{TcpListener, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::info;

use crate::options::StartError;

/// Timeout for resolving a host name. A slower lookup continues, and serves the next attempt.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of ports, from the default one upwards, in which to look for a free loopback port.
const PORTS_TRIED_MAX: usize = 100;

/// Listens at `addresses`, or else at this member's own URLs.
///
/// For a URL with a host name, the member listens at `named`, or else on all interfaces. Those cover
/// a name that is unknown until a pod has started, or that resolves to a NAT gateway.
pub async fn listen(
    addresses: Option<&[String]>,
    own_urls: &[PeerUrl],
    named: Option<&OwnAddresses>,
) -> Result<Vec<Listener>, StartError> {
    let mut listeners = Vec::new();
    if let Some(addresses) = addresses {
        for address in addresses {
            let bound = raftkv_net::bind_when_available(address).await;
            listeners.push(bound.map_err(|source| StartError::Bind { address: address.to_owned(), source })?);
        }
    } else {
        let mut named_ports = BTreeSet::new();
        for url in own_urls.iter().filter(|url| url.has_name()) {
            let is_new_port = named_ports.insert(url.port());
            if !is_new_port {
                continue;
            }
            if let Some(named) = named {
                let failed = |BindError { address, source }| StartError::Bind { address: address.to_string(), source };
                listeners.extend(named.bind(url.port()).await.map_err(failed)?);
                continue;
            }
            info!(
                %url,
                "listening for peers on all interfaces, because the peer URL has a host name; set --listen-peer to \
                 use only one"
            );
            let bound = raftkv_net::bind_all(url.port()).await;
            let address = format!("port {}", url.port());
            listeners.push(bound.map_err(|source| StartError::Bind { address, source })?);
        }
        for address in own_urls.iter().filter(|url| !url.has_name()).map(PeerUrl::authority) {
            if !is_served(&address, &listeners).await {
                let bound = raftkv_net::bind(&address).await;
                listeners.push(bound.map_err(|source| StartError::Bind { address, source })?);
            }
        }
    }
    Ok(listeners)
}

/// Registers a socket that is already bound with the current runtime.
pub fn adopt(listener: &std::net::TcpListener) -> io::Result<Listener> {
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener.try_clone()?).map(Listener::from)
}

/// Returns the addresses of a URL, or none if the lookup fails.
pub(super) async fn look_up(url: &PeerUrl) -> Vec<SocketAddr> {
    match timeout(LOOKUP_TIMEOUT, resolve(&url.authority())).await {
        Ok(Ok(found)) => found,
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

/// Whether an address is local.
///
/// With the sysctl `ip_nonlocal_bind`, any address can be bound, so this also checks the routes.
pub(super) fn is_own(ip: IpAddr) -> bool {
    let Ok(socket) = UdpSocket::bind((ip, 0)) else { return false };
    match ip.to_canonical() {
        // There is no route from a foreign IPv4 address. Connecting a UDP socket only looks up the
        // route, so the port is arbitrary.
        IpAddr::V4(_) => socket.connect((ip, 9)).is_ok(),
        // The route to a local IPv6 address has that address as its source. With IPv4, this test
        // would miss the secondary addresses of an interface.
        IpAddr::V6(_) => source_address(ip) == Some(ip),
    }
}

/// Returns the URLs that resolve to this machine.
pub async fn local_urls(urls: Vec<PeerUrl>) -> BTreeSet<PeerUrl> {
    let mut lookups = JoinSet::new();
    for url in urls {
        lookups.spawn(async move {
            let is_local = look_up(&url).await.iter().any(|found| is_own(found.ip()));
            is_local.then_some(url)
        });
    }
    lookups.join_all().await.into_iter().flatten().collect()
}

/// Returns a peer URL at which the members at `join` can reach this machine.
pub async fn routed_url(join: &[PeerUrl]) -> Option<PeerUrl> {
    let mut sources = Vec::new();
    for url in join {
        let found = look_up(url).await;
        // This prefers IPv4 if the name has both kinds of address.
        sources.push(found.iter().filter_map(|found| source_address(found.ip())).min());
    }

    // A join URL with this machine's own name may resolve to loopback, so prefer another source.
    let remote = sources.iter().flatten().copied().find(|ip| !ip.is_loopback());
    let ip = match remote {
        Some(ip) => ip,
        // A URL without a route may be on another machine, which could not reach loopback.
        None if sources.contains(&None) => return None,
        None => sources.into_iter().flatten().min()?,
    };

    // Members that share a machine need a port each.
    let is_free = |port: &u16| !ip.is_loopback() || std::net::TcpListener::bind((ip, *port)).is_ok();
    let port = (PeerUrl::default().port()..).take(PORTS_TRIED_MAX).find(is_free)?;
    PeerUrl::parse(&format!("http://{}", SocketAddr::new(ip, port))).ok()
}

/// Whether one of the listeners is at this address, perhaps under another name.
async fn is_served(address: &str, listeners: &[Listener]) -> bool {
    // If the name cannot be resolved, binding reports the error.
    let mut found = lookup_host(address).await.into_iter().flatten();
    found.any(|resolved| {
        let serves =
            |local: SocketAddr| local == resolved || (local.ip().is_unspecified() && local.port() == resolved.port());
        listeners.iter().any(|listener| listener.local_addr().is_ok_and(serves))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn served(hosts: &[&str]) -> Vec<String> {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let urls = hosts.iter().map(|host| PeerUrl::parse(&format!("http://{host}:{free}")).unwrap());
        let listeners = listen(None, &urls.collect::<Vec<_>>(), None).await.unwrap();
        listeners.iter().map(|listener| listener.local_addr().unwrap().ip().to_string()).collect()
    }

    #[cfg_attr(not(target_os = "linux"), ignore = "needs 127.0.0.2 on loopback")]
    #[tokio::test]
    async fn all_own_addresses_are_served_once() {
        assert_eq!(served(&["127.0.0.1", "localhost", "127.0.0.2"]).await, ["127.0.0.1", "127.0.0.2"]);
    }

    /// No resolver knows a name that ends in `.invalid`.
    #[tokio::test]
    async fn unresolved_own_name_serves_all_interfaces() {
        let served = served(&["127.0.0.1", "node1.invalid"]).await;
        assert!(served == ["::"] || served == ["0.0.0.0"], "{served:?}");
    }
}
