//! Asks the kernel which of this machine's addresses reaches another host.

use std::net::{IpAddr, UdpSocket};

/// A UDP socket needs a port to connect to. Any port would do.
const DISCARD_PORT: u16 = 9;

/// Returns the source address of the route to `ip`, or `None` if there is no route. Nothing is
/// sent.
pub fn source_address(ip: IpAddr) -> Option<IpAddr> {
    let any = if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect((ip, DISCARD_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
