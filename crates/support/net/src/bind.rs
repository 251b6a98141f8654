//! Binds listening sockets.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpSocket, lookup_host};
use tracing::warn;

use super::listener::Listener;

/// Connections that the kernel holds until they are accepted.
const BACKLOG: u32 = 1024;

/// How long startup waits for a port or lock that a recently killed process may still hold.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between attempts.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The delay between attempts to bind an address that the machine does not have yet.
const ADDRESS_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Binds `HOST:PORT`. If the port is in use, it retries for [`RETRY_TIMEOUT`].
pub async fn bind(address: &str) -> io::Result<Listener> {
    bind_any(lookup_host(address).await?.collect()).await
}

/// Binds `HOST:PORT` like [`bind`], but waits until the name resolves and the machine has the
/// address. At boot, DHCP and DNS may be slower than the service manager.
pub async fn bind_when_available(address: &str) -> io::Result<Listener> {
    let mut log_at = Instant::now();
    loop {
        let error = match lookup_host(address).await {
            Ok(found) => match bind_any(found.collect()).await {
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => error,
                bound => return bound,
            },
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
            Err(error) => error,
        };
        if Instant::now() >= log_at {
            warn!("waiting to listen at {address}: {error}; check the address if this persists");
            log_at = Instant::now() + LOG_INTERVAL;
        }
        tokio::time::sleep(ADDRESS_RETRY_INTERVAL).await;
    }
}

/// Binds the first address that works.
async fn bind_any(addresses: Vec<SocketAddr>) -> io::Result<Listener> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let mut failure =
            io::Error::new(io::ErrorKind::AddrNotAvailable, "the host name does not resolve to an address");
        for address in &addresses {
            match listen(*address) {
                Ok(listener) => return Ok(listener),
                // Report a port conflict in preference to the error of a later address.
                Err(_) if failure.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => failure = error,
            }
        }
        if failure.kind() != io::ErrorKind::AddrInUse || Instant::now() >= deadline {
            return Err(failure);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Binds a port on all interfaces.
pub async fn bind_all(port: u16) -> io::Result<Listener> {
    // An IPv6 socket also accepts IPv4 connections. Fall back to IPv4 if there is no IPv6.
    match bind(&format!("[::]:{port}")).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => bind(&format!("0.0.0.0:{port}")).await,
        bound => bound,
    }
}

pub(crate) fn listen(address: SocketAddr) -> io::Result<Listener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // With SO_REUSEADDR, a restart need not wait until old connections have timed out. SO_REUSEPORT
    // is never set, because a second process could then bind the same port.
    socket.set_reuseaddr(true)?;
    // The system's default depends on `net.ipv6.bindv6only`.
    if address.ip() == Ipv6Addr::UNSPECIFIED {
        set_ipv6_v6only(&socket, false)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG).map(Listener::owning)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[cfg_attr(not(target_os = "linux"), ignore = "only Linux can shut down a listening socket")]
    #[tokio::test]
    async fn port_is_free_although_a_child_has_the_socket() {
        // Other tests use 127.0.0.1, so none of them can take the port in between.
        let listener = bind("127.0.0.77:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let _copy_in_child = listener.as_fd().try_clone_to_owned().unwrap();
        drop(listener);
        listen(address).unwrap();
    }
}
