//! Asks the kernel which of this machine's addresses reaches another host.

use std::io;
use std::net::{IpAddr, UdpSocket};

use if_addrs::IfAddr;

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

/// One address of a network interface, with its subnet.
#[derive(Debug, Clone)]
pub struct Interface {
    pub name: String,
    pub address: IpAddr,
    pub prefix_bits: u8,
}

impl Interface {
    /// Returns whether an address is in this interface's subnet.
    pub fn is_in_subnet(&self, other: IpAddr) -> bool {
        let common_bits = match (self.address, other) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits.into()
    }
}

/// Returns this machine's addresses. An interface's primary address comes before its others.
pub fn interfaces() -> io::Result<Vec<Interface>> {
    let convert = |found: if_addrs::Interface| {
        let prefix_bits = match &found.addr {
            IfAddr::V4(address) => address.prefixlen,
            IfAddr::V6(address) => address.prefixlen,
        };
        Interface { address: found.ip(), name: found.name, prefix_bits }
    };
    Ok(if_addrs::get_if_addrs()?.into_iter().map(convert).collect())
}
