//! The endpoints of a cluster, and the connections to them.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, ResponseFuture};
use hyper_util::rt::TokioExecutor;
use raftkv_cluster::{Address, InvalidAddress};
use raftkv_tls::ClientConfig;

use crate::error::Error;

/// The port of an endpoint that is only a host name.
const DEFAULT_PORT: u16 = 9121;

/// The connect timeout for all addresses of one host name together. It leaves time for TCP to
/// resend a lost SYN, which takes 1 s.
const HOST_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Open connections. Either all of them use TLS, or none does.
#[derive(Debug, Clone)]
pub(crate) enum Pool {
    Plain(legacy::Client<HttpConnector, Full<Bytes>>),
    Tls(legacy::Client<HttpsConnector<HttpConnector>, Full<Bytes>>, Box<ClientConfig>),
}

impl Pool {
    pub fn new(tls: Option<ClientConfig>) -> Self {
        let builder = legacy::Client::builder(TokioExecutor::new());
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(HOST_CONNECT_TIMEOUT));
        // Disable Nagle's algorithm. It would hold back the first request until the server has
        // acknowledged the end of the TLS handshake.
        tcp.set_nodelay(true);

        let Some(mut config) = tls else { return Pool::Plain(builder.build(tcp)) };
        // Lets the TCP connector accept `https://` URLs.
        tcp.enforce_http(false);
        config.alpn_protocols = vec!["http/1.1".into()];
        let mut connector = HttpsConnector::from((tcp, config.clone()));
        connector.enforce_https();
        Pool::Tls(builder.build(connector), Box::new(config))
    }

    pub fn tls(&self) -> Option<&ClientConfig> {
        match self {
            Pool::Plain(_) => None,
            Pool::Tls(_, config) => Some(config),
        }
    }

    pub fn request(&self, request: hyper::Request<Full<Bytes>>) -> ResponseFuture {
        match self {
            Pool::Plain(client) => client.request(request),
            Pool::Tls(client, _) => client.request(request),
        }
    }
}

/// Parses a comma-separated list of URLs, which must all have the same scheme.
pub(crate) fn parse_endpoints(list: &str, default_scheme: &str) -> Result<Vec<String>, Error> {
    let mut urls = Vec::new();
    for endpoint in list.split(',') {
        urls.push(parse_endpoint(endpoint, default_scheme)?);
    }
    if urls.iter().any(|url| is_https(url) != is_https(&urls[0])) {
        let why = format!("{list:?} mixes https:// and http://, so a failover would drop TLS; use one scheme");
        return Err(Error::InvalidEndpoint(why));
    }
    Ok(urls)
}

/// Completes an endpoint to a URL. For example, `kv1` becomes `http://kv1:9121`. An endpoint with a
/// scheme keeps the default port of that scheme.
fn parse_endpoint(endpoint: &str, default_scheme: &str) -> Result<String, Error> {
    let invalid = |why: InvalidAddress| {
        let advice = format!("use a URL like {default_scheme}://127.0.0.1:9121");
        Error::InvalidEndpoint(match why {
            InvalidAddress::Credentials => "an endpoint must not contain a user or a password".to_owned(),
            why => format!("{endpoint:?} is not a valid endpoint: it {why}; {advice}"),
        })
    };
    let address = Address::parse(endpoint).map_err(invalid)?;
    // The resolver would take a lone port for an IPv4 address, and 9121 for 0.0.35.161.
    if address.port.is_none() && address.host.parse::<u16>().is_ok() {
        return Err(invalid(InvalidAddress::Host));
    }
    Ok(match address.scheme {
        Some(_) => address.to_string(),
        None => format!("{default_scheme}://{}:{}", address.host, address.port.unwrap_or(DEFAULT_PORT)),
    })
}

/// Returns whether all endpoints in a comma-separated list are on this machine.
pub fn is_loopback(endpoints: &str) -> bool {
    endpoints.split(',').all(|endpoint| Address::parse(endpoint).is_ok_and(|address| address.is_loopback()))
}

pub(crate) fn is_https(url: &str) -> bool {
    url.starts_with("https:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_urls_with_one_scheme() {
        let urls = parse_endpoints("http://a:1, b:2/,[::1]:3", "http").unwrap();
        assert_eq!(urls, ["http://a:1", "http://b:2", "http://[::1]:3"]);
        assert_eq!(parse_endpoints("HTTPS://a,b:2", "https").unwrap(), ["https://a", "https://b:2"]);
        for invalid in [
            "",
            "a:91211",
            "a:912l",
            "a:",
            "9121",
            "a:1,",
            "https://a,b",
            "http://",
            "zzz://",
            "http://a/path",
            "http://ann:hidden@a",
        ] {
            let Err(Error::InvalidEndpoint(why)) = parse_endpoints(invalid, "http") else { panic!("{invalid}") };
            assert!(!why.contains("hidden"), "{why}");
        }
    }
}
