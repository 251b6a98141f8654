//! Decides which web pages may use the client port.
//!
//! A browser sends requests on behalf of any page that it shows, also to a server on the user's own
//! machine. Without these checks, a page on the internet could read and change the data of a
//! developer's member. Two attacks exist:
//!
//! - **Cross-site requests.** The page sends a request to `localhost`. The browser names the page
//!   in `Origin`, or says `Sec-Fetch-Site: cross-site`.
//! - **DNS rebinding.** The page's own host name changes its address to 127.0.0.1. The browser then
//!   believes that page and server belong together, but it still sends that name in `Host`.
//!
//! Command-line tools and client libraries send neither `Origin` nor `Sec-Fetch-Site`, and their
//! `Host` names the server.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};

use hyper::header::{ACCEPT_LANGUAGE, HOST, HeaderName, ORIGIN, USER_AGENT};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, StatusCode, Uri};
use raftkv_base::message::quote;
use raftkv_cluster::{Address, Scheme};
use raftkv_json_types::ErrorCode;

use super::error::{ApiError, quoted};

const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Where a web page comes from, as browsers write it in `Origin`: `https://kv.example`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    scheme: Scheme,
    host: String,
    port: u16,
}

impl Origin {
    /// Parses `http://HOST`, `https://HOST`, and the same with a port.
    pub fn parse(text: &str) -> Option<Self> {
        let Address { scheme, host, port } = Address::parse(text).ok()?;
        let scheme = scheme?;
        Some(Origin { scheme, host, port: port.unwrap_or(scheme.default_port()) })
    }

    /// Returns whether this origin and a `Host` header name the same server.
    fn matches(&self, host: &str) -> bool {
        let (name, port) = split_port(host);
        let port = port.map_or(Some(self.scheme.default_port()), |port| port.parse().ok());
        name.eq_ignore_ascii_case(&self.host) && port == Some(self.port)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.host)?;
        if self.port == self.scheme.default_port() { Ok(()) } else { write!(f, ":{}", self.port) }
    }
}

/// Why a request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    #[error(
        "web pages from {origin} may not use this server; to allow them, start it with --allow-origin {argument}",
        origin = .0,
        argument = quote(.0.to_string())
    )]
    ForeignPage(Origin),
    /// A page with an opaque origin, or a cross-site link.
    #[error("a web page from another site sent this request; open the address directly instead")]
    UnnamedPage,
    /// Holds the host, with its port.
    #[error(
        "{} is not a name of this server; use localhost or an IP address, or start the server with \
         --allow-origin {}",
        quoted(split_port(.0).0.as_bytes()),
        quote("http://".to_owned() + .0)
    )]
    UnknownHost(String),
}

impl From<OriginError> for ApiError {
    fn from(error: OriginError) -> Self {
        let reason = error.to_string();
        let rejection = match error {
            OriginError::ForeignPage(_) | OriginError::UnnamedPage => ApiError::new(ErrorCode::Forbidden, reason),
            OriginError::UnknownHost(_) => ApiError::rejected(StatusCode::MISDIRECTED_REQUEST, reason),
        };
        rejection.not_applied()
    }
}

/// The rules for requests that may come from web pages.
#[derive(Debug, Default)]
pub struct OriginPolicy {
    allowed: Vec<Origin>,
    host_names: Vec<String>,
}

impl OriginPolicy {
    /// Permits the pages of `allowed`. `host_names` are the names of this member.
    pub fn new(allowed: Vec<Origin>, host_names: Vec<String>) -> Self {
        OriginPolicy { allowed, host_names }
    }

    /// Checks the head of a request. Returns whether it comes from a page that `--allow-origin`
    /// permits.
    ///
    /// With `check_host`, `Host` must name this machine. Otherwise only the origin's host is
    /// checked. A server cannot know all of its network names, so set `check_host` only for
    /// loopback connections and for a [browser](is_from_browser).
    pub fn check(&self, headers: &HeaderMap, uri: &Uri, check_host: bool) -> Result<bool, OriginError> {
        let header = |name: &HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
        let host = uri.authority().map(Authority::as_str).or_else(|| header(&HOST));
        let origin_header = header(&ORIGIN);
        // Sandboxed pages and local files have the origin `null`, which cannot be allowed.
        let origin = origin_header.and_then(Origin::parse);
        let is_allowed = origin.as_ref().is_some_and(|origin| self.allowed.contains(origin));

        // Rejects cross-site requests.
        if !is_allowed {
            let is_foreign = match (&origin, host) {
                (Some(origin), Some(host)) => !origin.matches(host),
                _ => origin_header.is_some(),
            };
            if is_foreign || header(&SEC_FETCH_SITE) == Some("cross-site") {
                return Err(origin.map_or(OriginError::UnnamedPage, OriginError::ForeignPage));
            }
        }

        // Rejects DNS rebinding.
        let name =
            if check_host { host.map(|host| split_port(host).0) } else { origin.as_ref().map(|origin| &*origin.host) };
        if let Some(name) = name
            && !self.is_own_name(name)
        {
            return Err(OriginError::UnknownHost(host.unwrap_or(name).to_owned()));
        }
        Ok(is_allowed)
    }

    /// Returns whether `host` is a name for this machine that an attacker cannot control.
    fn is_own_name(&self, host: &str) -> bool {
        let host = host.strip_suffix('.').unwrap_or(host);
        let is_below_localhost =
            || host.rsplit_once('.').is_some_and(|(_, last)| last.eq_ignore_ascii_case("localhost"));
        is_address(host)
            || host.eq_ignore_ascii_case("localhost")
            || is_below_localhost()
            || self.host_names.iter().any(|name| host.eq_ignore_ascii_case(name))
            || self.allowed.iter().any(|origin| host.eq_ignore_ascii_case(&origin.host))
    }
}

/// Returns whether a request may come from a page that was loaded without TLS.
///
/// Such a page sends no `Origin` with a `GET` to its own server. It can suppress `Referer`, and
/// some browsers let it change `User-Agent`. But the page cannot remove `Accept-Language`. The
/// `fetch` of Node.js sends that header too, together with `Sec-Fetch-Mode`, which such a page
/// cannot add.
pub fn is_from_browser(headers: &HeaderMap) -> bool {
    // PowerShell's HTTP client also calls itself Mozilla.
    let is_browser = |agent: &str| agent.starts_with("Mozilla/") && !agent.contains("PowerShell/");
    headers.get(USER_AGENT).is_some_and(|agent| agent.to_str().is_ok_and(is_browser))
        || (headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key(SEC_FETCH_MODE))
}

fn is_address(host: &str) -> bool {
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.parse::<Ipv4Addr>().is_ok(),
    }
}

/// Splits `HOST[:PORT]`. Colons inside a bracketed IPv6 address do not count.
fn split_port(authority: &str) -> (&str, Option<&str>) {
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browser_is_told_from_client_libraries() {
        for (headers, expected) in [
            (&[("user-agent", "Mozilla/5.0 (X11) Firefox/140.0")][..], true),
            (&[("user-agent", "curl/8"), ("accept-language", "*")], true),
            (&[("user-agent", "curl/8")], false),
            (&[("user-agent", "node"), ("accept-language", "*"), ("sec-fetch-mode", "cors")], false),
            (&[("user-agent", "Mozilla/5.0 (Windows NT 10.0) PowerShell/7.4")], false),
        ] {
            let map = headers.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
            assert_eq!(is_from_browser(&map.collect()), expected, "{headers:?}");
        }
    }

    #[test]
    fn origin_is_parsed_as_browsers_write_it() {
        for (text, normal) in [
            ("https://kv.example", "https://kv.example"),
            ("https://KV.example:443/", "https://kv.example"),
            ("http://kv.example:8080", "http://kv.example:8080"),
            ("http://[::1]:9121", "http://[::1]:9121"),
        ] {
            assert_eq!(Origin::parse(text).map(|origin| origin.to_string()).as_deref(), Some(normal));
        }
        for text in [
            "",
            "null",
            "kv.example",
            "//kv.example",
            "ftp://kv.example",
            "https://kv.example/page",
            "https://kv.example?x",
            "https://user@kv.example",
            "https://user@kv.example:1",
            "https://kv.example:99999",
            "https://kv.example:",
        ] {
            assert_eq!(Origin::parse(text), None, "{text}");
        }
    }

    /// Each line: `Host`, `Origin`, `Sec-Fetch-Site` (`-` if missing), and the decisions for a
    /// loopback and a remote connection.
    #[test]
    fn policy_checks_each_header_combination() {
        let policy = OriginPolicy::new(
            vec![Origin::parse("https://kv.example").unwrap()],
            vec!["my-machine".into(), "my-machine.example".into()],
        );
        for line in [
            // curl and client libraries.
            "localhost:9121          -                       -           ok    ok",
            "LOCALHOST.              -                       -           ok    ok",
            "app.localhost:9121      -                       -           ok    ok",
            "127.0.0.1:9121          -                       -           ok    ok",
            "10.0.0.1                -                       -           ok    ok",
            "[::1]:9121              -                       -           ok    ok",
            "[::1]                   -                       -           ok    ok",
            "My-Machine:9121         -                       -           ok    ok",
            "my-machine.example      -                       -           ok    ok",
            "-                       -                       -           ok    ok",
            "kv1.internal:9121       -                       -           host  ok",
            // Pages that this server, or a proxy in front of it, has served.
            "localhost:9121          http://localhost:9121   same-origin ok    ok",
            "localhost               http://localhost        same-origin ok    ok",
            "localhost               https://localhost       -           ok    ok",
            "kv.example              https://kv.example      same-origin ok    ok",
            "localhost:9121          https://kv.example      cross-site  ok    ok",
            "kv.example              -                       same-origin ok    ok",
            // Pages of other sites.
            "localhost:9121          http://evil.example     cross-site  page  page",
            "localhost:9121          http://evil.example     -           page  page",
            "localhost:9121          http://localhost:3000   same-site   page  page",
            "localhost:9121          https://localhost:9122  -           page  page",
            "localhost:9121          http://kv.example       -           page  page",
            "localhost:9121          null                    -           page  page",
            "localhost:9121          -                       cross-site  page  page",
            "localhost:99999         http://localhost        -           page  page",
            "-                       http://evil.example     -           page  page",
            // DNS rebinding: the request looks same-origin.
            "evil.example:9121       -                       -           host  ok",
            "evil.example:9121       http://evil.example:9121 same-origin host host",
            "evil-localhost:9121     http://evil-localhost:9121 -        host  host",
            "localhost.evil.example  -                       -           host  ok",
            "127.0.0.1.evil.example  -                       -           host  ok",
        ] {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [host, origin, site, local, remote] = fields[..] else { panic!("{line}") };
            let mut headers = HeaderMap::new();
            for (name, value) in [(HOST, host), (ORIGIN, origin), (SEC_FETCH_SITE, site)] {
                if value != "-" {
                    headers.insert(name, value.parse().unwrap());
                }
            }
            for (loopback, expected) in [(true, local), (false, remote)] {
                let found = match policy.check(&headers, &Uri::from_static("/key"), loopback) {
                    Ok(_) => "ok",
                    Err(OriginError::ForeignPage(_) | OriginError::UnnamedPage) => "page",
                    Err(OriginError::UnknownHost(_)) => "host",
                };
                assert_eq!(found, expected, "{line}, loopback: {loopback}");
            }
        }
    }

    #[test]
    fn absolute_target_counts_instead_of_host() {
        let headers = HeaderMap::from_iter([(HOST, "localhost".parse().unwrap())]);
        let check = |uri| OriginPolicy::default().check(&headers, &Uri::from_static(uri), true);
        assert_eq!(check("http://localhost:9121/key"), Ok(false));
        assert_eq!(check("http://evil.example/key"), Err(OriginError::UnknownHost("evil.example".to_owned())));
    }
}
