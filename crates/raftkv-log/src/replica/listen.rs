//! Chooses the addresses at which a member serves its peers.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use tokio::net::{TcpListener, lookup_host};
use tokio::time::timeout;
use tracing::{info, warn};

use super::start::{Options, StartError};
use crate::cluster::{Member, PeerUrl};

/// Timeout for resolving a host name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Listens at the address in the options, or else at this member's own URLs. `members` are all
/// members.
pub async fn listen(
    options: &Options,
    own_urls: &[PeerUrl],
    members: &[Member],
) -> Result<Vec<TcpListener>, StartError> {
    let mut addresses = Vec::new();
    let mut listeners = Vec::new();
    if let Some(address) = &options.listen {
        addresses.push(address.clone());
    } else {
        let mut everywhere = BTreeSet::new();
        for url in own_urls {
            match own_addresses(url).await {
                Ok(own) => addresses.extend(own),
                Err(NotLocal::Elsewhere(ip)) if let Some(id) = other_member_here(options.id, members).await => {
                    return Err(StartError::OtherMachine { id: options.id, url: url.clone(), ip, here: id });
                }
                Err(why) => {
                    warn!(
                        %url,
                        "the host name {why}: listening for peers on all interfaces; set a listen address to choose one"
                    );
                    everywhere.insert(url.port());
                }
            }
        }
        for port in everywhere {
            let bound = raftkv_net::bind_all(port).await;
            listeners.push(bound.map_err(|source| StartError::Bind { address: format!("port {port}"), source })?);
        }
    }
    for address in addresses {
        if is_served(&address, &listeners).await {
            continue;
        }
        let bound = raftkv_net::bind(&address).await;
        listeners.push(bound.map_err(|source| StartError::Bind { address, source })?);
    }
    let addresses: Vec<_> = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
    info!(?addresses, "listening for peers");
    Ok(listeners)
}

/// Why a URL does not resolve to a local address.
#[derive(Debug, thiserror::Error)]
enum NotLocal {
    #[error("cannot be resolved yet: {0}")]
    Unknown(String),
    #[error("resolves to loopback on this machine")]
    Loopback,
    #[error("resolves to {0}, which is not an address of this machine")]
    Elsewhere(IpAddr),
}

/// Returns the local addresses at which other members reach a URL.
///
/// Debian and Ubuntu map a machine's own name to 127.0.1.1. The name of a Kubernetes pod is unknown
/// until the pod has started. The name of a cloud machine may resolve to a public NAT address.
async fn own_addresses(url: &PeerUrl) -> Result<Vec<String>, NotLocal> {
    if !url.has_name() {
        return Ok(vec![url.authority()]);
    }
    let found = look_up(url).await?;
    let own = found.iter().filter(|found| !found.ip().is_loopback() && is_own(found.ip()));
    let own: Vec<String> = own.map(SocketAddr::to_string).collect();
    match found.iter().find(|found| !found.ip().is_loopback()) {
        Some(_) if !own.is_empty() => Ok(own),
        Some(other) => Err(NotLocal::Elsewhere(other.ip())),
        None => Err(NotLocal::Loopback),
    }
}

async fn look_up(url: &PeerUrl) -> Result<Vec<SocketAddr>, NotLocal> {
    match timeout(LOOKUP_TIMEOUT, lookup_host(url.authority())).await {
        Ok(Ok(found)) => Ok(found.collect()),
        Ok(Err(error)) => Err(NotLocal::Unknown(error.to_string())),
        Err(_) => Err(NotLocal::Unknown("the lookup timed out".to_owned())),
    }
}

/// Whether an address is local. Only local addresses can be bound.
fn is_own(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns another member whose URL resolves to this machine, which means that `id` is wrong.
async fn other_member_here(id: u64, members: &[Member]) -> Option<u64> {
    for member in members.iter().filter(|member| member.id != id) {
        for url in &member.urls {
            if look_up(url).await.is_ok_and(|found| found.iter().any(|found| is_own(found.ip()))) {
                return Some(member.id);
            }
        }
    }
    None
}

/// Whether one of the listeners is at this address, perhaps under another name.
async fn is_served(address: &str, listeners: &[TcpListener]) -> bool {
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
    use std::path::PathBuf;

    use super::*;
    use crate::replica::Start;

    async fn served(hosts: &[&str]) -> Vec<String> {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
        let urls = hosts.iter().map(|host| PeerUrl::parse(&format!("http://{host}:{free}")).unwrap());
        let options = Options::new(1, Start::Resume, PathBuf::new());
        let listeners = listen(&options, &urls.collect::<Vec<_>>(), &[]).await.unwrap();
        listeners.iter().map(|listener| listener.local_addr().unwrap().ip().to_string()).collect()
    }

    // Other systems have only one loopback address.
    #[cfg(target_os = "linux")]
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

    /// The name of member 1 resolves to another machine.
    #[tokio::test]
    async fn id_of_another_machine_is_noticed() {
        let member = |id, host| Member { id, urls: vec![PeerUrl::parse(&format!("http://{host}:1")).unwrap()] };
        let members = [member(1, "localhost"), member(2, "node2.invalid"), member(3, "localhost")];
        assert_eq!(other_member_here(1, &members).await, Some(3));
        assert_eq!(other_member_here(1, &members[..2]).await, None);
    }
}
