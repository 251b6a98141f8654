//! Members, their peer URLs, and the identity of a cluster.
//!
//! The node, the WAL and the transport share these types. They are stored in the log and sent to
//! peers as JSON, so their field names are part of those formats.
//!
//! The modules have the rest of what a member knows about its cluster: the [`discovery`] reports,
//! the shared [`settings`], the [`status`] and the [`metrics`].

#![warn(missing_docs, clippy::disallowed_types)]

// The target check is in this crate, so that cargo stops before it compiles the store.
#[cfg(not(target_pointer_width = "64"))]
compile_error!("raftkv requires a 64-bit target; use a 64-bit system and toolchain, such as aarch64 or x86_64");

mod address;
pub mod discovery;
mod entry;
pub mod health;
mod member_id;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod settings;
pub mod status;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use self::address::{Address, HOST_BYTES_MAX, InvalidAddress, Scheme};
pub use self::entry::{COMMAND_BYTES_MAX, SLEWED_MILLIS_MAX, Space, Timestamp};
pub use self::member_id::MemberId;
use crate::settings::MemberSettings;

/// The maximum number of URLs per member. They are sent in an HTTP header, whose size peers limit.
pub const URLS_MAX: usize = 16;

/// Characters of an invalid URL that an error message shows.
const SHOWN_CHARS_MAX: usize = 64;

/// Returns the smallest majority of this many voters.
pub fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// A position in the log. If two logs have an entry of the same term at the same index, they are
/// equal up to there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub struct LogPosition {
    /// The term of the leader that appended the entry.
    pub term: u64,
    /// The log index of the entry.
    pub index: u64,
}

/// The position of the synthetic snapshot that every initial member starts from. The first entry
/// follows it.
pub const BOOTSTRAP: LogPosition = LogPosition { term: 1, index: 1 };

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// A unique ID, at least 1. It is never reused.
    pub id: MemberId,
    /// The URLs of its peer port. Other members try them in turn.
    pub urls: Vec<PeerUrl>,
}

impl Member {
    /// Whether the member has one of these URLs.
    pub fn is_at(&self, urls: &[PeerUrl]) -> bool {
        self.urls.iter().any(|url| urls.contains(url))
    }
}

/// Why a learner gets special treatment. An ordinary learner is a new member, which the leader
/// promotes once it has caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LearnerReason {
    /// It stays a learner until an operator promotes it.
    AwaitsOperator,
    /// It replaces a voter that has lost its data. Its values for the shared settings already
    /// affect the cluster, which otherwise only a voter's values do.
    ReplacesVoter,
}

/// A member that was replaced by a new member with an empty data directory. Its machine may rejoin
/// under a new ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedMember {
    /// Its ID and its last URLs.
    pub member: Member,
    /// The ID of its data directory, if the log had recorded one.
    pub directory_id: Option<u64>,
}

/// A summary of the log of a member that has been replaced. Such a member no longer exchanges raft
/// messages, so a peer uses the summary to check whether that log contradicts its own.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSummary {
    /// The index of the last entry that the member has applied to its membership.
    pub applied: u64,
    /// The hash of the log through that entry.
    pub applied_hash: u64,
    /// The hash of the log at the start of that entry's term. A peer that has compacted the entry
    /// compares this hash instead.
    pub applied_term_hash: u64,
    /// The index of the last entry. It may be committed without the member knowing that.
    pub last: u64,
    /// The term of the last entry.
    pub last_term: u64,
    /// The hash of the whole log.
    pub last_hash: u64,
}

/// Formats the URLs of one member, separated by `+`.
pub fn format_urls(urls: &[PeerUrl]) -> String {
    urls.iter().map(PeerUrl::to_string).collect::<Vec<_>>().join("+")
}

/// Formats the URLs of members, separated by commas.
pub fn format_members(members: &[Member]) -> String {
    members.iter().map(|member| format_urls(&member.urls)).collect::<Vec<_>>().join(",")
}

/// The URL of a peer port: `http://HOST:PORT` or `https://HOST:PORT` in lower case, without a path.
///
/// It is identified and displayed as `HOST:PORT`. Whether members use TLS is a setting of the whole
/// cluster, which keeps its identity when it turns TLS on. Use [`PeerUrl::to_url`] where a URL must
/// have a scheme.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PeerUrl {
    host: String,
    port: u16,
    asks_for_tls: Ignored,
}

/// A flag that takes no part in comparisons.
#[derive(Debug, Clone, Copy)]
struct Ignored(bool);

impl PartialEq for Ignored {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Ignored {}

impl PartialOrd for Ignored {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Ignored {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl Hash for Ignored {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl PeerUrl {
    /// Parses and normalizes a URL.
    ///
    /// # Errors
    ///
    /// Fails unless the text is `http://HOST:PORT` or `https://HOST:PORT`. Port 0 and wildcard
    /// addresses are invalid.
    pub fn parse(text: &str) -> Result<Self, InvalidPeerUrl> {
        if text.ends_with('/') {
            return Err(InvalidPeerUrl::new(text, InvalidAddress::Path));
        }
        PeerUrl::parse_typed(text)
    }

    /// Parses a URL in a setting or an argument, where people often add a trailing slash.
    ///
    /// # Errors
    ///
    /// Fails like [`PeerUrl::parse`] otherwise.
    pub fn parse_typed(text: &str) -> Result<Self, InvalidPeerUrl> {
        Address::parse(text).and_then(PeerUrl::from_address).map_err(|why| InvalidPeerUrl::new(text, why))
    }

    fn from_address(address: Address) -> Result<Self, InvalidAddress> {
        let scheme = address.scheme.ok_or(InvalidAddress::Scheme)?;
        let port = address.port.ok_or(InvalidAddress::MissingPort)?;
        if port == 0 {
            return Err(InvalidAddress::Port);
        }
        if address.ip().is_some_and(|ip| ip.to_canonical().is_unspecified()) {
            return Err(InvalidAddress::Wildcard);
        }
        Ok(PeerUrl { host: address.host, port, asks_for_tls: Ignored(scheme == Scheme::Https) })
    }

    /// Whether only this machine can reach the URL.
    ///
    /// Its host is `localhost` or a loopback address. Other names are not resolved.
    pub fn is_loopback(&self) -> bool {
        address::is_loopback(&self.host)
    }

    /// Whether the host is a name that must be resolved. `localhost` is always this machine.
    pub fn has_name(&self) -> bool {
        self.host != "localhost" && address::ip_of(&self.host).is_none()
    }

    /// Returns the host: a name, an IPv4 address, or an IPv6 address in brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the TCP port, which is never 0.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns this URL with another port.
    pub fn with_port(&self, port: u16) -> Self {
        PeerUrl { port, ..self.clone() }
    }

    /// Returns whether the parsed text began with `https://`. A member without TLS rejects such a
    /// setting. The result means nothing for a URL from the disk or from a peer.
    pub fn asks_for_tls(&self) -> bool {
        self.asks_for_tls.0
    }

    /// Returns `https://HOST:PORT` with `uses_tls`, and otherwise `http://HOST:PORT`.
    pub fn to_url(&self, uses_tls: bool) -> String {
        format!("{}://{self}", if uses_tls { "https" } else { "http" })
    }

    /// Returns the `http://` form, which is stored on disk and sent to peers.
    pub fn canonical(&self) -> String {
        self.to_url(false)
    }

    /// Returns `HOST:PORT`, for connecting and binding.
    pub fn authority(&self) -> String {
        self.to_string()
    }
}

impl Default for PeerUrl {
    /// Returns `http://127.0.0.1:9021`, the URL of a single node.
    fn default() -> Self {
        PeerUrl { host: "127.0.0.1".to_owned(), port: 9021, asks_for_tls: Ignored(false) }
    }
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl TryFrom<String> for PeerUrl {
    type Error = InvalidPeerUrl;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        PeerUrl::parse(&text)
    }
}

impl From<PeerUrl> for String {
    fn from(url: PeerUrl) -> String {
        url.canonical()
    }
}

/// Why a string is not a valid member URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{url:?} {why}; a member URL looks like http://10.0.0.1:12379")]
pub struct InvalidPeerUrl {
    url: String,
    why: InvalidAddress,
}

impl InvalidPeerUrl {
    fn new(text: &str, why: InvalidAddress) -> Self {
        InvalidPeerUrl { url: text.chars().take(SHOWN_CHARS_MAX).collect(), why }
    }
}

/// The URL of a client port: like a [`PeerUrl`], but it keeps its scheme.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ClientUrl(String);

impl ClientUrl {
    /// Parses and normalizes a URL.
    ///
    /// # Errors
    ///
    /// Fails like [`PeerUrl::parse`].
    pub fn parse(text: &str) -> Result<Self, InvalidPeerUrl> {
        PeerUrl::parse(text).map(ClientUrl::from)
    }

    /// Returns the host: a name, an IPv4 address, or an IPv6 address in brackets.
    pub fn host(&self) -> &str {
        let (_, authority) = self.0.split_once("://").expect("the URL has a scheme");
        authority.rsplit_once(':').expect("the URL has a port").0
    }

    /// Returns the URL to give to a client. A client that uses TLS always gets `https://`.
    pub fn for_client(&self, uses_tls: bool) -> String {
        if uses_tls { self.0.replacen("http://", "https://", 1) } else { self.0.clone() }
    }
}

impl fmt::Display for ClientUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<PeerUrl> for ClientUrl {
    fn from(parsed: PeerUrl) -> Self {
        ClientUrl(parsed.to_url(parsed.asks_for_tls()))
    }
}

impl TryFrom<String> for ClientUrl {
    type Error = InvalidPeerUrl;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        ClientUrl::parse(&text)
    }
}

/// The attributes that a member advertises when it connects to a peer.
///
/// The leader appends them to the log, so all members know them even while the member is down.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// A name that operators recognize. Several members may have the same one.
    pub name: String,
    /// Where clients reach the member.
    pub client_urls: Vec<ClientUrl>,
    /// Where clients of other protocols reach the member: `HOST:PORT` by protocol name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, String>,
    /// The newest command format that the member can apply, or 0 if unknown. The format increases
    /// with each release whose commands older releases cannot apply.
    pub command_format: u32,
    /// Its values for the [shared settings](crate::settings).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: MemberSettings,
}

/// One run of a member's process, and its profile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// Identifies the data directory.
    pub directory_id: u64,
    /// Increases with each start on that directory.
    pub boot: u64,
    /// What the process says about itself.
    #[serde(flatten)]
    pub profile: Profile,
}

impl Process {
    /// Whether this process should replace `other` in the log. That is the case if it is a later
    /// start on the same data directory.
    pub fn supersedes(&self, other: &Process) -> bool {
        self.directory_id == other.directory_id && self.boot > other.boot
    }
}

/// Identifies a cluster for its whole lifetime. It is displayed as 16 hexadecimal digits.
///
/// The first leader appends this random number to the log before any client write. A cluster that
/// is re-created at the same addresses gets a new ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(NonZeroU64);

impl ClusterId {
    /// Returns `None` for 0.
    pub fn new(number: u64) -> Option<Self> {
        NonZeroU64::new(number).map(ClusterId)
    }

    /// Parses 16 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        parse_hex(text).and_then(ClusterId::new)
    }

    /// Returns the ID as a number, which is never 0.
    pub fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Parses a number of exactly 16 hexadecimal digits.
pub fn parse_hex(text: &str) -> Option<u64> {
    // `from_str_radix` alone would accept a sign.
    let is_hex = text.len() == 16 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hex {
        return None;
    }
    u64::from_str_radix(text, 16).ok()
}

/// Formats cluster IDs as comma-separated hexadecimal numbers, or as 0 if there are none.
pub fn format_cluster_ids(ids: &[ClusterId]) -> String {
    let ids: Vec<String> = ids.iter().map(ClusterId::to_string).collect();
    if ids.is_empty() { format!("{:016x}", 0) } else { ids.join(",") }
}

/// Parses the output of [`format_cluster_ids`].
pub fn parse_cluster_ids(text: &str) -> Option<Vec<ClusterId>> {
    let mut ids = Vec::new();
    for digits in text.split(',') {
        let number = u64::from_str_radix(digits, 16).ok()?;
        if let Some(id) = ClusterId::new(number) {
            ids.push(id);
        }
    }
    Some(ids)
}

/// Explains why two members cannot reach each other, if one has only loopback URLs and the other
/// has none. Returns `None` otherwise.
pub fn separation(one: &Member, other: &Member) -> Option<String> {
    let is_local = |member: &Member| member.urls.iter().all(PeerUrl::is_loopback);
    let is_remote = |member: &Member| !member.urls.iter().any(PeerUrl::is_loopback);
    let (local, remote) = if is_local(one) { (one, other) } else { (other, one) };
    if !is_local(local) || !is_remote(remote) {
        return None;
    }
    let local_url = local.urls.first()?;
    let remote_url = remote.urls.first()?;
    Some(format!(
        "member {} has the loopback URL {local_url}, which member {} at {remote_url} cannot reach",
        local.id, remote.id
    ))
}

/// Returns the hash of a cluster's initial members, which must be sorted by ID.
///
/// Clusters with different initial members never mix, even if addresses are reused later.
pub fn bootstrap_hash(initial_members: &[Member]) -> u64 {
    let mut text = String::new();
    for member in initial_members {
        text.push_str(&member.id.to_string());
        for url in &member.urls {
            text.push('=');
            text.push_str(&url.canonical());
        }
        text.push('\n');
    }
    xxh3_64(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_normalized() {
        assert_eq!(PeerUrl::parse("http://LocalHost:0080").unwrap().canonical(), "http://localhost:80");
        assert_eq!(PeerUrl::parse("http://[0:0::1]:80").unwrap().authority(), "[::1]:80");
        assert_eq!(PeerUrl::parse("http://raft_1:80").unwrap().authority(), "raft_1:80", "as Docker Compose names it");
    }

    #[test]
    fn scheme_of_peer_url_changes_no_identity() {
        let [plain, secure] = ["http://a:1", "https://a:1"].map(|url| PeerUrl::parse(url).unwrap());
        assert_eq!((&plain, plain.cmp(&secure), &*secure.to_string()), (&secure, Ordering::Equal, "a:1"));
        assert_eq!([plain.to_url(true), secure.to_url(false)], ["https://a:1", "http://a:1"]);
        assert_eq!(serde_json::to_string(&secure).unwrap(), r#""http://a:1""#);
        assert_eq!(
            bootstrap_hash(&[Member { id: MemberId(1), urls: vec![plain] }]),
            bootstrap_hash(&[Member { id: MemberId(1), urls: vec![secure] }])
        );
    }

    #[test]
    fn loopback_url_is_found_without_resolving_names() {
        let loopback = |url| PeerUrl::parse(url).unwrap().is_loopback();
        for url in ["http://LOCALHOST:1", "http://127.0.0.1:1", "http://127.1.2.3:1", "http://[::1]:1"] {
            assert!(loopback(url), "{url}");
        }
        for url in ["http://10.0.0.1:1", "http://localhost.example:1", "http://a:1"] {
            assert!(!loopback(url), "{url}");
        }
    }

    #[test]
    fn invalid_url_is_rejected_with_reason() {
        for (text, why) in [
            ("http://127.0.0.1:45279/", "trailing slash"),
            ("ftp://a:1", "http://"),
            ("a:1", "http://"),
            ("", "http://"),
            ("http://a", "no port"),
            ("http://a:0", "valid port"),
            ("http://a:65536", "valid port"),
            ("http://a:+80", "valid port"),
            ("http://a:8o", "valid port"),
            ("http://:1", "valid host"),
            ("http://a b:1", "valid host"),
            ("http://::1:80", "valid host"),
            ("http://u@a:1", "a user name"),
            ("http://a:1?x", "query"),
            ("http://0.0.0.0:1", "all interfaces"),
            ("http://[::]:1", "all interfaces"),
        ] {
            let error = PeerUrl::parse(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    /// Peers would reject the header that contains a longer one.
    #[test]
    fn host_has_at_most_253_bytes() {
        for scheme in ["http", "https"] {
            let parsed = |bytes| ClientUrl::parse(&format!("{scheme}://{}:1", "a".repeat(bytes)));
            parsed(HOST_BYTES_MAX).unwrap();
            let error = parsed(HOST_BYTES_MAX + 1).unwrap_err().to_string();
            assert!(error.contains("a host of more than 253 bytes"), "{error}");
        }
    }

    #[test]
    fn client_url_may_be_encrypted() {
        let parsed = |text| ClientUrl::parse(text).map(|url| url.to_string());
        assert_eq!(parsed("http://A:80").unwrap(), "http://a:80");
        assert_eq!(parsed("https://A:443").unwrap(), "https://a:443");
        for invalid in ["https://a", "https://http://a:1", "ftp://a:1", "http://0.0.0.0:1"] {
            assert!(parsed(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn error_shows_only_start_of_long_url() {
        let error = PeerUrl::parse(&"x".repeat(1 << 20)).unwrap_err().to_string();
        assert!(error.len() < 200, "{} bytes", error.len());
    }

    #[test]
    fn bootstrap_hash_depends_on_initial_members() {
        let list = |urls: &[&str]| -> Vec<Member> {
            (1..)
                .zip(urls)
                .map(|(id, url)| Member { id: MemberId(id), urls: vec![PeerUrl::parse(url).unwrap()] })
                .collect()
        };
        assert_eq!(bootstrap_hash(&list(&["http://a:1"])), bootstrap_hash(&list(&["http://A:1"])));
        assert_ne!(bootstrap_hash(&list(&["http://a:1"])), bootstrap_hash(&list(&["http://a:2"])));
        assert_ne!(
            bootstrap_hash(&list(&["http://a:1", "http://b:1"])),
            bootstrap_hash(&list(&["http://b:1", "http://a:1"]))
        );
    }
}
