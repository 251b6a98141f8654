//! A listening socket that no child process can keep open.
//!
//! A child has a copy of each descriptor from `fork` until `exec`. If we only closed our own
//! descriptor, the port would stay in use meanwhile, and the kernel would accept connections that
//! get no response. `shutdown` ends the listening for all copies.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::ops::Deref;
use std::os::fd::AsFd;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{Shutdown, accept, shutdown};
use tokio::net::TcpListener;

/// A listening socket of a port.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    /// Whether the operator has exempted this address from the port's TLS.
    pub(crate) is_exempt: bool,
    /// The addresses at which this port must listen besides loopback, if they may change.
    pub(crate) follows: Option<OwnAddresses>,
    /// Counts this listener and its duplicates. The last one shuts the socket down. `None` for a
    /// socket that the caller has bound. Such a socket is never shut down, because the caller may
    /// still use other descriptors for it.
    owners: Option<Arc<()>>,
}

impl Listener {
    /// Wraps a socket that this crate has bound.
    pub(crate) fn owning(socket: TcpListener) -> Self {
        Listener { socket, is_exempt: false, follows: None, owners: Some(Arc::default()) }
    }

    /// Exempts this address from the port's TLS.
    pub fn exempt_from_tls(mut self) -> Self {
        self.is_exempt = true;
        self
    }

    /// Closes the connections that wait in the listen queue.
    ///
    /// It asks the kernel directly, because tokio may not have noticed them yet.
    pub(crate) fn close_queued(&self) -> io::Result<()> {
        loop {
            match accept(&self.socket) {
                Ok(_) | Err(Errno::CONNABORTED | Errno::INTR) => {}
                Err(Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        Listener { socket, is_exempt: false, follows: None, owners: None }
    }
}

impl Deref for Listener {
    type Target = TcpListener;

    fn deref(&self) -> &TcpListener {
        &self.socket
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let is_last_owner = self.owners.take().and_then(Arc::into_inner).is_some();
        if is_last_owner {
            // macOS rejects this for a listening socket. There, the next `bind` retries until the
            // child has closed its copy.
            shutdown(&self.socket, Shutdown::Both).ok();
        }
    }
}

/// The addresses at which a member's peer URLs reach this machine. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct OwnAddresses(pub(crate) Arc<Mutex<BTreeSet<IpAddr>>>);

impl OwnAddresses {
    /// Replaces the set. Returns whether it has changed.
    pub fn set(&self, addresses: BTreeSet<IpAddr>) -> bool {
        let mut current = self.0.lock();
        let has_changed = *current != addresses;
        *current = addresses;
        has_changed
    }
}

/// Returns more handles for the same sockets. A port stays bound until all its handles are dropped.
pub fn duplicate(listeners: &[Listener]) -> io::Result<Vec<Listener>> {
    let mut duplicates = Vec::new();
    for listener in listeners {
        let socket = TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into())?;
        let Listener { is_exempt, follows, owners, .. } = listener;
        duplicates.push(Listener { socket, is_exempt: *is_exempt, follows: follows.clone(), owners: owners.clone() });
    }
    Ok(duplicates)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    async fn bind() -> TcpListener {
        TcpListener::bind("127.0.0.1:0").await.unwrap()
    }

    #[tokio::test]
    async fn port_stays_open_while_a_duplicate_exists() {
        let listeners = [Listener::owning(bind().await)];
        let duplicates = duplicate(&listeners).unwrap();
        drop(listeners);
        TcpStream::connect(duplicates[0].local_addr().unwrap()).await.unwrap();
    }

    #[tokio::test]
    async fn socket_from_the_caller_stays_open() {
        let socket = bind().await;
        let kept = std::net::TcpListener::from(socket.as_fd().try_clone_to_owned().unwrap());
        drop(Listener::from(socket));
        TcpStream::connect(kept.local_addr().unwrap()).await.unwrap();
    }
}
