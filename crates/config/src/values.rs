//! Parsers for flag values. Each error says which values are valid.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use clap::builder::{OsStringValueParser, TypedValueParser};
use raftkv_cluster::{Address, InvalidAddress};
use raftkv_front_end::http::origin::Origin;
use raftkv_log::{ClientUrl, HOST_BYTES_MAX, Member, MemberId, PeerUrl, URLS_MAX};
use raftkv_tls::{NamePattern, Tls12Suite};

/// The longest member name. The default name is the host name.
const NAME_BYTES_MAX: usize = HOST_BYTES_MAX;

/// Turns `parse` into a clap parser whose errors name the flag, even for invalid UTF-8.
///
/// It ignores surrounding white space, such as the Windows line ending of an environment file.
pub fn value<T>(
    parse: impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static,
) -> impl TypedValueParser<Value = T>
where
    T: Clone + Send + Sync + 'static,
{
    OsStringValueParser::new().try_map(move |raw| match raw.to_str() {
        Some(text) => parse(text.trim()),
        None => Err("not valid UTF-8".to_owned()),
    })
}

/// Splits a comma-separated list, which may have white space around its items.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim)
}

/// Parses a boolean as Go, YAML, Python or a shell script writes it.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Ok(true),
        "0" | "f" | "false" | "n" | "no" | "off" => Ok(false),
        _ => Err("use true or false".to_owned()),
    }
}

/// Accepts an integer within a range.
pub fn number<T>(range: RangeInclusive<T>) -> impl TypedValueParser<Value = T>
where
    T: Clone + Display + FromStr + PartialOrd + Send + Sync + 'static,
{
    value(move |text| match digits(text) {
        Some(number) if range.contains(&number) => Ok(number),
        _ => Err(format!("use an integer from {} to {}", range.start(), range.end())),
    })
}

/// Accepts a duration within a range, such as `100ms` or `1h30m`.
pub fn duration(range: RangeInclusive<Duration>) -> impl TypedValueParser<Value = Duration> {
    const DAY_SECONDS: u64 = 24 * 3600;
    // humantime would print 3660 days as "10years 7days 12h".
    let [min, max] = [*range.start(), *range.end()].map(|limit| match limit.as_secs() {
        seconds if seconds > 0 && seconds % DAY_SECONDS == 0 => format!("{}d", seconds / DAY_SECONDS),
        _ => humantime::format_duration(limit).to_string(),
    });
    value(move |text| match raftkv_store::duration::parse(text) {
        Some(duration) if !duration.subsec_nanos().is_multiple_of(1_000_000) => {
            Err("use whole milliseconds".to_owned())
        }
        Some(duration) if range.contains(&duration) => Ok(duration),
        _ => Err(format!("use a duration like 100ms, 5s or 1h30m, from {min} to {max}")),
    })
}

/// Accepts a size within a range, such as `65536` or `1.5GiB`.
pub fn bytes(range: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    let [min, max] = [*range.start(), *range.end()].map(ByteSize);
    value(move |text| match text.parse() {
        Ok(ByteSize(bytes)) if range.contains(&bytes) => Ok(bytes),
        _ => Err(format!("use a size like 65536, 64KiB or 1.5GiB, from {min:.0} to {max:.0}")),
    })
}

/// Parses the URLs of all members. The first member has ID 1.
pub fn members(text: &str) -> Result<Vec<Member>, String> {
    let mut members: Vec<Member> = Vec::new();
    for (id, entry) in (1..).zip(items(text)) {
        let mut urls = Vec::new();
        for url in entry.split('+').map(str::trim) {
            if url.is_empty() {
                return Err(format!(
                    "entry {id} lacks a URL; use a list like http://10.0.0.1:12379,http://10.0.0.2:12379"
                ));
            }
            let url = peer_url(url)?;
            if urls.contains(&url) || members.iter().any(|member| member.urls.contains(&url)) {
                return Err(format!("{} is listed twice; list each URL once", url.to_url(url.asks_for_tls())));
            }
            if urls.len() == URLS_MAX {
                return Err(format!("entry {id} has more than {URLS_MAX} URLs; a member can have up to {URLS_MAX}"));
            }
            urls.push(url);
        }
        members.push(Member { id: MemberId(id), urls });
    }
    Ok(members)
}

/// Parses one peer URL.
pub fn peer_url(text: &str) -> Result<PeerUrl, String> {
    PeerUrl::parse_typed(text).map_err(|error| error.to_string())
}

/// Parses the URLs of all members into one list.
pub fn peer_urls(text: &str) -> Result<Vec<PeerUrl>, String> {
    Ok(members(text)?.into_iter().flat_map(|member| member.urls).collect())
}

/// Parses the URLs of one member.
pub fn own_urls(text: &str) -> Result<Vec<PeerUrl>, String> {
    match &mut members(text)?[..] {
        [member] => Ok(std::mem::take(&mut member.urls)),
        _ => Err("use the URLs of this member only, separated by +".to_owned()),
    }
}

/// Parses a member's client URLs.
pub fn client_urls(text: &str) -> Result<Vec<ClientUrl>, String> {
    let mut urls = Vec::new();
    for url in items(text) {
        urls.push(peer_url(url)?.into());
    }
    if urls.len() > URLS_MAX { Err(format!("use at most {URLS_MAX} URLs")) } else { Ok(urls) }
}

/// Parses the name of a member.
pub fn name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > NAME_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!("use 1 to {NAME_BYTES_MAX} bytes without control characters"));
    }
    Ok(text.to_owned())
}

pub fn origins(text: &str) -> Result<Vec<Origin>, String> {
    let parsed = items(text).map(|origin| {
        Origin::parse(origin).ok_or_else(|| {
            format!("{origin:?} is not an origin; use http://HOST or https://HOST, with :PORT if needed")
        })
    });
    parsed.collect()
}

/// Parses the host names and IP addresses for a certificate.
pub fn hosts(text: &str) -> Result<Vec<String>, String> {
    let host = |host: &str| match raftkv_tls::server_name(host) {
        Ok(_) => Ok(host.to_ascii_lowercase()),
        Err(error) => Err(format!("{error}; use a list like kv.example.com,10.0.0.100")),
    };
    items(text).map(host).collect()
}

pub fn patterns(text: &str) -> Result<Vec<NamePattern>, String> {
    items(text).map(str::parse).collect()
}

pub fn cipher_suites(text: &str) -> Result<Vec<Tls12Suite>, String> {
    if text == "none" { Ok(Vec::new()) } else { items(text).map(str::parse).collect() }
}

pub fn id(text: &str) -> Result<MemberId, String> {
    match digits(text) {
        Some(0) | None => Err("use this member's position in --cluster, counting from 1".to_owned()),
        Some(id) => Ok(MemberId(id)),
    }
}

pub fn host_port(text: &str) -> Result<String, String> {
    listen_address(text).map(|address| address.to_string())
}

fn listen_address(text: &str) -> Result<Address, String> {
    let why = match Address::parse(text) {
        Ok(Address { scheme: None, port: None, .. }) => "missing port",
        Ok(address @ Address { scheme: None, .. }) => return Ok(address),
        Err(InvalidAddress::Port) => "invalid port",
        Ok(_) | Err(_) => "invalid host",
    };
    Err(format!("{why}; use HOST:PORT, for example 127.0.0.1:9121, 0.0.0.0:9121 or [::1]:9121"))
}

/// Parses listen addresses. Leaves out those that another one includes, as `[::]` includes
/// `0.0.0.0`, because the member could not bind both.
pub fn host_ports(text: &str) -> Result<Vec<String>, String> {
    let mut kept: Vec<Address> = Vec::new();
    for address in items(text).map(listen_address) {
        let address = address?;
        if !kept.iter().any(|other| includes(other, &address)) {
            kept.retain(|other| !includes(&address, other));
            kept.push(address);
        }
    }
    Ok(kept.iter().map(Address::to_string).collect())
}

fn includes(outer: &Address, inner: &Address) -> bool {
    let includes_host = match outer.ip() {
        Some(IpAddr::V6(Ipv6Addr::UNSPECIFIED)) => true,
        Some(IpAddr::V4(Ipv4Addr::UNSPECIFIED)) => inner.ip().is_some_and(|ip| ip.is_ipv4()),
        _ => outer.host == inner.host,
    };
    // Each address with port 0 gets a port of its own.
    includes_host && outer.port == inner.port && outer.port != Some(0)
}

/// Parses a `HOST:PORT` that other machines can connect to.
pub fn advertised_address(text: &str) -> Result<String, String> {
    let url = PeerUrl::parse(&format!("http://{text}"));
    url.map(|url| url.authority()).map_err(|_| "use a HOST:PORT that clients can reach, such as kv-1:6379".to_owned())
}

/// What a first start with `--join` does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Join {
    No,
    /// Joins the cluster in `--cluster`, to which an operator has added this member, as in
    /// raftexample.
    Listed,
    /// Joins through any of the members with these client or peer URLs.
    Through(Vec<PeerUrl>),
}

/// Parses the URLs of members to join through, or `true` or `false`.
pub fn join(text: &str) -> Result<Join, String> {
    match boolean(text) {
        Ok(true) => Ok(Join::Listed),
        Ok(false) => Ok(Join::No),
        Err(_) => peer_urls(text)
            .map(Join::Through)
            .map_err(|why| format!("{why}. Here, use the client URL of a member, like http://10.0.0.1:9121")),
    }
}

/// Parses an unsigned integer. `str::parse` alone would accept a plus sign.
fn digits<T: FromStr>(text: &str) -> Option<T> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}
