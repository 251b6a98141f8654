//! Parses network addresses: peer and client URLs, endpoints, listen addresses and web origins.

use std::fmt;
use std::net::IpAddr;

use url::{Host, ParseError, Url};

/// The longest host name that DNS allows.
pub const HOST_BYTES_MAX: usize = 253;

/// `[SCHEME://]HOST[:PORT]`. Each use decides whether it needs the scheme and the port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The scheme, if the text has one.
    pub scheme: Option<Scheme>,
    /// A name in lower case, an IPv4 address, or an IPv6 address in brackets.
    pub host: String,
    /// The port, if the text has one.
    pub port: Option<u16>,
}

/// Whether a URL uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// `http://`
    Http,
    /// `https://`
    Https,
}

/// Why a text is not an address. The message continues a sentence that begins with that text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum InvalidAddress {
    #[error("does not start with http:// or https://")]
    Scheme,
    #[error("contains a user name or a password")]
    Credentials,
    #[error("has no valid host (a name, an IPv4 address, or an IPv6 address in brackets)")]
    Host,
    #[error("has a host of more than {HOST_BYTES_MAX} bytes")]
    LongHost,
    #[error("means all interfaces, so other machines cannot connect to it")]
    Wildcard,
    #[error("has no port")]
    MissingPort,
    #[error("has no valid port (1 to 65535)")]
    Port,
    #[error("has a path, a query or a trailing slash")]
    Path,
}

impl Address {
    /// Parses an address, and ignores surrounding white space and a trailing slash.
    ///
    /// # Errors
    ///
    /// Fails if the text has anything but a scheme, a host and a port, or if one of them is invalid.
    pub fn parse(text: &str) -> Result<Self, InvalidAddress> {
        if text.contains('@') {
            return Err(InvalidAddress::Credentials);
        }
        let (scheme, authority) = match text.trim().split_once("://") {
            None => (None, text.trim()),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (Some(Scheme::Http), rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (Some(Scheme::Https), rest),
            Some(_) => return Err(InvalidAddress::Scheme),
        };
        let authority = authority.trim_end_matches('/');
        // The URL standard would silently drop a line break, an empty port, or a path such as `/.`.
        if authority.contains(['/', '\\', '?', '#']) {
            return Err(InvalidAddress::Path);
        }
        if authority.contains(|c: char| c.is_control() || c == ' ') {
            return Err(InvalidAddress::Host);
        }
        if authority.ends_with(':') {
            return Err(InvalidAddress::Port);
        }

        // With `http`, the standard drops port 80, rewrites the host `127.1` and rejects `kv.1`. It
        // keeps all three with another scheme, as it must: stored peer URLs identify a cluster.
        let url = Url::parse(&format!("tcp://{authority}")).map_err(|error| match error {
            ParseError::InvalidPort => InvalidAddress::Port,
            _ => InvalidAddress::Host,
        })?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let host = match url.host() {
            Some(Host::Ipv6(address)) => format!("[{address}]"),
            Some(Host::Domain(name)) if name.len() > HOST_BYTES_MAX => return Err(InvalidAddress::LongHost),
            Some(Host::Domain(name)) if name.bytes().all(is_allowed) => name.to_ascii_lowercase(),
            _ => return Err(InvalidAddress::Host),
        };
        Ok(Address { scheme, host, port: url.port() })
    }

    /// Returns the IP address, or `None` if the host is a name.
    pub fn ip(&self) -> Option<IpAddr> {
        ip_of(&self.host)
    }

    /// Returns whether the host is `localhost` or a loopback address. Other names are not resolved.
    pub fn is_loopback(&self) -> bool {
        is_loopback(&self.host)
    }
}

pub(crate) fn ip_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || ip_of(host).is_some_and(|ip| ip.to_canonical().is_loopback())
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(scheme) = self.scheme {
            write!(f, "{scheme}://")?;
        }
        f.write_str(&self.host)?;
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

impl Scheme {
    /// Returns the port of a URL that names none.
    pub fn default_port(self) -> u16 {
        if self == Scheme::Https { 443 } else { 80 }
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Scheme::Https { "https" } else { "http" })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use fastrand::Rng;

    use super::*;
    use crate::PeerUrl;

    fn random_text(rng: &mut Rng, pieces: &[&str]) -> String {
        (0..rng.usize(1..6)).map(|_| *rng.choice(pieces).unwrap()).collect()
    }

    /// The peer URLs that a member has stored must parse to the same text.
    #[test]
    fn stored_peer_url_keeps_its_spelling() {
        let mut rng = Rng::with_seed(1);
        for _ in 0..2000 {
            let name = random_text(&mut rng, &["kv", "xn--", "0x7f", "010", "127", "1", "999", ".", "-", "_"]);
            let segments = [(); 8].map(|()| *rng.choice(&[0, 0, 0, 0xffff, 0x102]).unwrap());
            let address = Ipv6Addr::from(segments);
            for host in [name, format!("[{address}]"), "[::ffff:1.2.3.4]".to_owned()] {
                let stored = format!("http://{host}:{}", rng.choice([80, 443, 9021, 65535]).unwrap());
                match PeerUrl::parse(&stored) {
                    Ok(url) => assert_eq!(url.canonical(), stored),
                    Err(error) => assert!(address.to_canonical().is_unspecified(), "{error}"),
                }
            }
        }
    }

    #[test]
    fn accepted_address_loses_nothing() {
        let mut rng = Rng::with_seed(2);
        let pieces =
            ["http://", "HTTPS://", "kv", "[::1]", ":", "80", "99999", "l", "/", ".", " ", "\n", "?", "%41", "é"];
        for _ in 0..20_000 {
            let text = random_text(&mut rng, &pieces);
            if let Ok(address) = Address::parse(&text) {
                assert_eq!(address.to_string(), text.trim().trim_end_matches('/').to_lowercase(), "{text:?}");
            }
        }
    }

    #[test]
    fn mistyped_port_is_an_error() {
        for text in ["kv:91211", "kv:912l", "http://kv:", "kv:-1", "[::1]:x"] {
            assert_eq!(Address::parse(text), Err(InvalidAddress::Port), "{text}");
        }
    }
}
