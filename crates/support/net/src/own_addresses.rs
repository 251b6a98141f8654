//! Keeps a port open on loopback and on a set of addresses that may change.
//!
//! A port that accepts plaintext must not listen on all interfaces. But a socket that is bound to
//! one address becomes unreachable when DHCP assigns another. So the accept loop compares its
//! sockets with [`OwnAddresses`] at each heartbeat, and binds or closes the difference.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use raftkv_base::LogThrottle;
use tracing::warn;

use super::bind::{bind, listen};
use super::listener::{Listener, OwnAddresses};

const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// An address that cannot be bound.
#[derive(Debug)]
pub struct BindError {
    pub address: SocketAddr,
    pub source: io::Error,
}

impl OwnAddresses {
    /// Binds a port on loopback and at the current addresses. While the listeners are served, they
    /// follow the set.
    pub async fn bind(&self, port: u16) -> Result<Vec<Listener>, BindError> {
        let mut listeners = bind_loopback(port).await?;
        for listener in &mut listeners {
            listener.follows = Some(self.clone());
        }
        bind_missing(&mut listeners).await?;
        Ok(listeners)
    }
}

/// Binds the addresses that the sets of these listeners have gained.
pub async fn bind_missing(listeners: &mut Vec<Listener>) -> Result<(), BindError> {
    while let Some((address, addresses)) = missing(listeners).pop() {
        let mut listener = bind_address(address).await?;
        listener.follows = Some(addresses);
        listeners.push(listener);
    }
    Ok(())
}

/// Like [`bind_missing`], for the accept loop: it never waits, and leaves a failure to the next
/// call. It also closes the sockets whose addresses have left their set.
pub(crate) fn follow(listeners: &mut Vec<Listener>, throttle: &LogThrottle) {
    listeners.retain(|listener| match followed(listener) {
        Some((address, addresses)) => LOOPBACK.contains(&address.ip()) || addresses.0.lock().contains(&address.ip()),
        None => true,
    });
    for (address, addresses) in missing(listeners) {
        match listen(address) {
            Ok(mut listener) => {
                listener.follows = Some(addresses);
                listeners.push(listener);
            }
            Err(error) if throttle.is_due() => warn!(%error, "cannot listen at {address}; retrying"),
            Err(_) => {}
        }
    }
}

/// Returns the address of a listener that follows a set, and that set.
fn followed(listener: &Listener) -> Option<(SocketAddr, &OwnAddresses)> {
    let addresses = listener.follows.as_ref()?;
    Some((listener.local_addr().ok()?, addresses))
}

/// Returns the addresses that lack a listener, each with its set.
fn missing(listeners: &[Listener]) -> Vec<(SocketAddr, OwnAddresses)> {
    let bound = Vec::from_iter(listeners.iter().filter_map(followed));
    let mut known = BTreeSet::from_iter(bound.iter().map(|(address, _)| *address));
    let mut missing = Vec::new();
    for (address, addresses) in bound {
        for ip in addresses.0.lock().iter() {
            let wanted = SocketAddr::new(*ip, address.port());
            if known.insert(wanted) {
                missing.push((wanted, addresses.clone()));
            }
        }
    }
    missing
}

/// Binds a port at 127.0.0.1 and, on a machine with IPv6, at ::1.
async fn bind_loopback(port: u16) -> Result<Vec<Listener>, BindError> {
    let address = SocketAddr::new(LOOPBACK[0], port);
    loop {
        let ipv4 = bind_address(address).await?;
        let bound = ipv4.local_addr().map_err(|source| BindError { address, source })?.port();
        match bind_address(SocketAddr::new(LOOPBACK[1], bound)).await {
            Ok(ipv6) => return Ok(vec![ipv4, ipv6]),
            // The machine has no IPv6.
            Err(error) if error.source.kind() != io::ErrorKind::AddrInUse => return Ok(vec![ipv4]),
            // The port that the kernel chose for IPv4 is in use for IPv6: try another.
            Err(_) if port == 0 => {}
            Err(error) => return Err(error),
        }
    }
}

async fn bind_address(address: SocketAddr) -> Result<Listener, BindError> {
    bind(&address.to_string()).await.map_err(|source| BindError { address, source })
}
