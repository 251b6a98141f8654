//! Parses the URLs in etcd's settings, and treats `localhost` and wildcard hosts as Go does.

use std::fmt::{self, Display};
use std::net::{Ipv6Addr, TcpListener};

use raftkv_cluster::{Address, Scheme};

use super::input::Values;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    pub is_https: bool,
    pub host: String,
    pub port: String,
}

impl Url {
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        match Address::parse(text) {
            Ok(Address { scheme: Some(scheme), host, port: Some(port) }) => {
                Ok(Url { is_https: scheme == Scheme::Https, host, port: port.to_string() })
            }
            _ if text.trim().starts_with("unix") => {
                Err("raftkv does not support Unix sockets; use a port on 127.0.0.1")
            }
            _ => Err("use URLs like http://10.0.0.1:2379, separated by commas"),
        }
    }

    /// Returns the URLs of a setting, or none if it is unset.
    pub fn list(values: &Values, name: &str) -> Result<Vec<Url>, String> {
        let Some(value) = values.get(name) else { return Ok(Vec::new()) };
        value.text.split(',').map(|text| Url::parse(text).map_err(|why| value.invalid(why))).collect()
    }

    /// Returns etcd's default URL with this port.
    pub fn localhost(port: u16) -> Self {
        Url { is_https: false, host: "localhost".to_owned(), port: port.to_string() }
    }

    pub fn is_wildcard(&self) -> bool {
        ["0.0.0.0", "[::]"].contains(&self.host.as_str())
    }

    /// Returns the URL that a connection to this one reaches. A wildcard leads to the same machine.
    pub fn dialed(self) -> Self {
        if self.is_wildcard() { Url { host: "localhost".to_owned(), ..self } } else { self }
    }

    /// Returns the address that Go would listen on. Go prefers IPv4 for localhost, and serves both
    /// IPv4 and IPv6 at a wildcard address.
    pub fn listen_address(&self) -> String {
        let host = match self.host.as_str() {
            "localhost" => "127.0.0.1",
            _ if self.is_wildcard() && TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok() => "[::]",
            _ if self.is_wildcard() => "0.0.0.0",
            host => host,
        };
        format!("{host}:{}", self.port)
    }
}

impl Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}:{}", if self.is_https { "https" } else { "http" }, self.host, self.port)
    }
}

/// Joins the distinct items of a list.
pub fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let mut texts = Vec::new();
    for text in items.into_iter().map(|item| item.to_string()) {
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    texts.join(separator)
}
