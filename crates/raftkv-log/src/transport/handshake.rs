//! The headers with which members identify themselves to each other, in requests and responses.
//!
//! A receiver checks the version first, then the form of the headers, the cluster, the receiver's ID
//! and the store. It believes nothing else from a member of another cluster, not even that this member
//! was removed. A member that does not know its store yet accepts any.

use std::ops::RangeInclusive;
use std::sync::OnceLock;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request};

use super::rejection::{PeerRejection, RequestError};
use crate::cluster::{ClusterId, Member, PeerUrl, Process, Profile, URLS_MAX, format_cluster_ids, parse_cluster_ids};

/// The versions of the peer protocol that this member speaks: headers, endpoints, frames and the
/// encoding of proposals.
///
/// Each request and response names its own version, and the newest that its sender speaks. A member
/// uses the newest version that both speak, and the oldest of its own until it has heard from the
/// peer.
pub const VERSIONS: RangeInclusive<u64> = 1..=1;

pub const PIPELINE: &str = "/raft";
pub const STREAM: &str = "/raft/stream/message";
pub const PROPOSE: &str = "/raft/propose";
pub const SNAPSHOT: &str = "/raft/snapshot";
pub const RECONFIGURE: &str = "/raft/reconfigure";
pub const INTRODUCE: &str = "/raft/cluster";
pub const JOIN: &str = "/raft/join";
pub const PROBING: &str = "/raft/probing";

/// The `Host` that all members send, whatever the receiver's URL is.
const PEER_HOST: HeaderValue = HeaderValue::from_static("raft");

const FROM: HeaderName = HeaderName::from_static("x-raft-from");
const TO: HeaderName = HeaderName::from_static("x-raft-to");
const CLUSTER: HeaderName = HeaderName::from_static("x-raft-cluster-id");
const PROTOCOL: HeaderName = HeaderName::from_static("x-raft-version");
const NEWEST: HeaderName = HeaderName::from_static("x-raft-newest-version");
const PROFILE: HeaderName = HeaderName::from_static("x-raft-profile");
const STORE: HeaderName = HeaderName::from_static("x-raft-store-id");
const REPLACES: HeaderName = HeaderName::from_static("x-raft-replaces-store-id");
const DIRECTORY_ID: HeaderName = HeaderName::from_static("x-raft-nonce");
const BOOT: HeaderName = HeaderName::from_static("x-raft-boot");
const URLS: HeaderName = HeaderName::from_static("x-raft-peer-urls");
const LEADER: HeaderName = HeaderName::from_static("x-raft-leader");

/// This member, as it identifies itself to peers.
pub struct Identity {
    pub id: u64,
    pub bootstrap_hash: u64,
    /// Set once this member knows it.
    cluster_id: OnceLock<ClusterId>,
    /// The stores of the lost clusters that this member has rescued.
    replaces: Vec<ClusterId>,
    sender: Sender,
    urls: HeaderValue,
}

/// The process that sends a request or a response, and what it says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    pub incarnation: Incarnation,
    /// JSON. Most receivers know it already, and do not parse it.
    profile: HeaderValue,
}

impl Sender {
    fn new(process: &Process) -> Self {
        let incarnation = Incarnation { directory_id: process.directory_id, boot: process.boot };
        Sender { incarnation, profile: format_profile(&process.profile) }
    }

    fn of(headers: &HeaderMap, incarnation: Incarnation) -> Self {
        let profile = headers.get(PROFILE).cloned().unwrap_or(HeaderValue::from_static("{}"));
        Sender { incarnation, profile }
    }

    /// Parses what the sender says about itself.
    pub fn process(&self) -> Result<Process, RequestError> {
        let Incarnation { directory_id, boot } = self.incarnation;
        Ok(Process { directory_id, boot, profile: parse_profile(&self.profile)? })
    }
}

/// One run of a member's process on a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Incarnation {
    /// Identifies the data directory. A copy of the directory has the same nonce.
    pub directory_id: u64,
    /// Rises with each start of a process on the directory.
    pub boot: u64,
}

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub id: u64,
    pub cluster_id: Option<ClusterId>,
    pub sender: Sender,
    pub urls: Vec<PeerUrl>,
}

/// The sender of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Responder {
    pub cluster_id: Option<ClusterId>,
    pub sender: Sender,
    /// The leader that the sender knows, 0 for none.
    pub leader: u64,
}

impl Identity {
    pub fn new(id: u64, bootstrap_hash: u64, process: &Process, urls: &[PeerUrl]) -> Self {
        let (cluster_id, sender, urls) = (OnceLock::new(), Sender::new(process), format_urls(urls));
        Identity { id, bootstrap_hash, cluster_id, replaces: Vec::new(), sender, urls }
    }

    /// Tells the members of these stores to stop.
    pub fn replacing(self, replaces: Vec<ClusterId>) -> Self {
        Identity { replaces, ..self }
    }

    /// Whether the sender of a response has rescued the cluster of this member. Only such a member
    /// knows this one's store.
    pub fn is_replaced_by(&self, headers: &HeaderMap) -> bool {
        let replaced = headers.get(&REPLACES).and_then(|stores| parse_cluster_ids(stores.to_str().ok()?));
        self.cluster_id.get().is_some_and(|own| replaced.is_some_and(|replaced| replaced.contains(own)))
    }

    /// Sets the store, which never changes.
    pub fn set_cluster_id(&self, cluster_id: ClusterId) {
        self.cluster_id.get_or_init(|| cluster_id);
    }

    /// Whether a member with this store belongs to another cluster than this one.
    pub fn is_another_cluster(&self, cluster_id: Option<ClusterId>) -> bool {
        cluster_id.is_some_and(|cluster_id| self.cluster_id.get().is_some_and(|own| *own != cluster_id))
    }

    /// Returns the boot number of this process.
    pub fn boot(&self) -> u64 {
        self.sender.incarnation.boot
    }

    /// Creates a request to member `to`, with all headers.
    pub fn request(&self, method: Method, path: &'static str, to: u64, body: Bytes) -> Request<Full<Bytes>> {
        self.request_with(method, path, to, Full::new(body))
    }

    /// Like [`Identity::request`], with any type of body.
    pub fn request_with<B>(&self, method: Method, path: &'static str, to: u64, body: B) -> Request<B> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = hyper::Uri::from_static(path);
        let headers = request.headers_mut();
        headers.insert(HOST, PEER_HOST);
        self.insert_sender(headers);
        headers.insert(TO, to.into());
        headers.insert(URLS, self.urls.clone());
        request
    }

    /// Inserts the headers of a response: this member, and the leader that it knows.
    pub fn insert_response_headers(&self, headers: &mut HeaderMap, leader: u64) {
        self.insert_sender(headers);
        headers.insert(LEADER, leader.into());
        if !self.replaces.is_empty() {
            let stores =
                HeaderValue::try_from(format_cluster_ids(&self.replaces)).expect("numbers and commas are valid");
            headers.insert(REPLACES, stores);
        }
    }

    fn insert_sender(&self, headers: &mut HeaderMap) {
        headers.insert(FROM, self.id.into());
        headers.insert(CLUSTER, format_hex(self.bootstrap_hash));
        if let Some(cluster_id) = self.cluster_id.get() {
            headers.insert(STORE, format_hex(cluster_id.get()));
        }
        headers.insert(DIRECTORY_ID, format_hex(self.sender.incarnation.directory_id));
        headers.insert(BOOT, self.sender.incarnation.boot.into());
        headers.insert(PROFILE, self.sender.profile.clone());
        insert_versions(headers);
    }

    /// Checks the headers of a request.
    ///
    /// The caller still has to check the sender's nonce, which the node does, and its boot number.
    pub fn check_request(&self, headers: &HeaderMap) -> Result<Caller, RequestError> {
        check_host_and_version(headers)?;
        let id = decimal(headers, &FROM).filter(|id| *id != 0).ok_or(RequestError::Malformed("X-Raft-From"))?;
        let to = decimal(headers, &TO).ok_or(RequestError::Malformed("X-Raft-To"))?;
        let bootstrap_hash = hex(headers, &CLUSTER).ok_or(RequestError::Malformed("X-Raft-Cluster-ID"))?;
        let directory_id = hex(headers, &DIRECTORY_ID).ok_or(RequestError::Malformed("X-Raft-Nonce"))?;
        let boot = decimal(headers, &BOOT).ok_or(RequestError::Malformed("X-Raft-Boot"))?;
        let urls = urls(headers).ok_or(RequestError::Malformed("X-Raft-Peer-URLs"))?;
        let cluster_id = cluster_id(headers);
        if cluster_id.is_some_and(|cluster_id| self.replaces.contains(&cluster_id)) {
            return Err(PeerRejection::Replaced.into());
        }
        if bootstrap_hash != self.bootstrap_hash {
            return Err(PeerRejection::BootstrapMismatch.into());
        }
        if to != self.id {
            return Err(PeerRejection::WrongReceiver.into());
        }
        if id == self.id {
            return Err(RequestError::Malformed("X-Raft-From is the receiver"));
        }
        if self.is_another_cluster(cluster_id) {
            return Err(PeerRejection::AnotherCluster.into());
        }
        Ok(Caller { id, cluster_id, sender: Sender::of(headers, Incarnation { directory_id, boot }), urls })
    }

    /// Checks that a response comes from member `peer` of this cluster.
    ///
    /// The caller still has to check the sender's nonce and boot number.
    pub fn check_response(&self, headers: &HeaderMap, peer: u64) -> Result<Responder, PeerRejection> {
        if hex(headers, &CLUSTER) != Some(self.bootstrap_hash) {
            return Err(PeerRejection::BootstrapMismatch);
        }
        let cluster_id = cluster_id(headers);
        if self.is_another_cluster(cluster_id) {
            return Err(PeerRejection::AnotherCluster);
        }
        match (decimal(headers, &FROM), hex(headers, &DIRECTORY_ID), decimal(headers, &BOOT)) {
            (Some(from), Some(directory_id), Some(boot)) if from == peer => Ok(Responder {
                cluster_id,
                sender: Sender::of(headers, Incarnation { directory_id, boot }),
                leader: decimal(headers, &LEADER).unwrap_or(0),
            }),
            _ => Err(PeerRejection::WrongReceiver),
        }
    }
}

/// Creates the request of a joiner, which asks for the cluster and its members.
///
/// It names no cluster, because the joiner does not know it yet.
pub fn introduction_request(id: u64, own_urls: &[PeerUrl], command_format: u32) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::default());
    *request.uri_mut() = format!("{INTRODUCE}?id={id}").parse().expect("a path and a number make a URI");
    let headers = request.headers_mut();
    headers.insert(HOST, PEER_HOST);
    insert_versions(headers);
    headers.insert(PROFILE, format_profile(&Profile { command_format, ..Profile::default() }));
    headers.insert(URLS, format_urls(own_urls));
    request
}

/// Creates the request of a joiner that has no ID yet. It names no cluster either.
pub fn join_request(join_request: Bytes) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::new(join_request));
    (*request.method_mut(), *request.uri_mut()) = (Method::POST, hyper::Uri::from_static(JOIN));
    let headers = request.headers_mut();
    headers.insert(HOST, PEER_HOST);
    insert_versions(headers);
    request
}

fn insert_versions(headers: &mut HeaderMap) {
    headers.insert(PROTOCOL, (*VERSIONS.start()).into());
    headers.insert(NEWEST, (*VERSIONS.end()).into());
}

/// Checks an [`introduction_request`]. Returns the joiner, and the newest format of commands that
/// it can apply.
pub fn check_introduction<B>(request: &Request<B>) -> Result<(Member, u32), RequestError> {
    let headers = request.headers();
    check_host_and_version(headers)?;
    let id = request.uri().query().and_then(|query| query.strip_prefix("id=")).and_then(parse_decimal);
    let id = id.filter(|id| *id != 0).ok_or(RequestError::Malformed("the query is not id=N"))?;
    let urls = urls(headers).ok_or(RequestError::Malformed("X-Raft-Peer-URLs"))?;
    let profile = headers.get(PROFILE).ok_or(RequestError::Malformed("X-Raft-Profile"))?;
    Ok((Member { id, urls }, parse_profile(profile)?.command_format))
}

/// Checks the two headers that every request has.
///
/// The `Host` keeps out web pages: a page can make a browser send any header but this one.
pub fn check_host_and_version(headers: &HeaderMap) -> Result<(), RequestError> {
    if headers.get(HOST) != Some(&PEER_HOST) {
        return Err(RequestError::Malformed("Host"));
    }
    match decimal(headers, &PROTOCOL) {
        Some(version) if VERSIONS.contains(&version) => Ok(()),
        Some(_) => Err(PeerRejection::Version.into()),
        None => Err(RequestError::Malformed("X-Raft-Version")),
    }
}

fn format_hex(value: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{value:016x}")).expect("hex digits are ASCII")
}

fn hex(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    let text = headers.get(name)?.to_str().ok()?;
    // `from_str_radix` alone would accept a sign.
    let is_hex = text.len() == 16 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_hex.then(|| u64::from_str_radix(text, 16).ok())?
}

fn cluster_id(headers: &HeaderMap) -> Option<ClusterId> {
    hex(headers, &STORE).and_then(ClusterId::new)
}

fn decimal(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    parse_decimal(headers.get(name)?.to_str().ok()?)
}

fn parse_decimal(text: &str) -> Option<u64> {
    text.bytes().all(|digit| digit.is_ascii_digit()).then(|| text.parse().ok())?
}

fn format_profile(profile: &Profile) -> HeaderValue {
    let mut json = serde_json::to_vec(profile).expect("a profile is plain data");
    // JSON escapes all other characters that a header cannot have.
    json.retain(|byte| *byte != 0x7f);
    HeaderValue::try_from(json).expect("the control characters are escaped")
}

fn parse_profile(header: &HeaderValue) -> Result<Profile, RequestError> {
    serde_json::from_slice(header.as_bytes()).map_err(|_| RequestError::Malformed("X-Raft-Profile"))
}

fn format_urls(urls: &[PeerUrl]) -> HeaderValue {
    let urls = urls.iter().map(PeerUrl::to_string).collect::<Vec<_>>().join("+");
    HeaderValue::try_from(urls).expect("a peer URL is ASCII")
}

fn urls(headers: &HeaderMap) -> Option<Vec<PeerUrl>> {
    let text = headers.get(URLS)?.to_str().ok()?;
    let urls: Vec<_> = text.split('+').map(PeerUrl::parse).take(URLS_MAX + 1).collect::<Result<_, _>>().ok()?;
    (urls.len() <= URLS_MAX).then_some(urls)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClientUrl;

    fn process() -> Process {
        let client_urls = vec![ClientUrl::parse("https://kv.example:443").unwrap()];
        let profile = Profile { name: "Jürgen's\tmachine".to_owned(), client_urls, command_format: 3 };
        Process { directory_id: 0xabc, boot: 7, profile }
    }

    fn identity(id: u64, bootstrap_hash: u64) -> Identity {
        Identity::new(
            id,
            bootstrap_hash,
            &process(),
            &[PeerUrl::parse("http://a:1").unwrap(), PeerUrl::parse("http://b:2").unwrap()],
        )
    }

    fn request(from: &Identity, to: u64) -> HeaderMap {
        from.request(Method::GET, STREAM, to, Bytes::new()).headers().clone()
    }

    #[test]
    fn request_names_its_sender() {
        let caller = identity(2, 9).check_request(&request(&identity(1, 9), 2)).unwrap();
        assert_eq!((caller.id, caller.sender.process(), caller.urls.len()), (1, Ok(process()), 2));
    }

    #[test]
    fn member_may_have_16_addresses() {
        let is_accepted = |count: usize| {
            let caller = Identity::new(1, 9, &process(), &vec![PeerUrl::parse("http://a:1").unwrap(); count]);
            identity(2, 9).check_request(&request(&caller, 2)).is_ok()
        };
        assert_eq!((URLS_MAX, is_accepted(URLS_MAX), is_accepted(URLS_MAX + 1)), (16, true, false));
    }

    #[test]
    fn request_is_checked_version_first_receiver_last() {
        let check = |headers: &HeaderMap| identity(2, 9).check_request(headers).unwrap_err();
        let mut headers = request(&identity(1, 8), 3);
        assert_eq!(check(&headers), PeerRejection::BootstrapMismatch.into(), "the receiver differs too");
        headers.insert(PROTOCOL, (VERSIONS.end() + 1).into());
        assert_eq!(check(&headers), PeerRejection::Version.into());
        assert_eq!(check(&request(&identity(1, 9), 3)), PeerRejection::WrongReceiver.into());
        assert!(matches!(check(&request(&identity(2, 9), 2)), RequestError::Malformed(_)));
    }

    #[test]
    fn missing_or_malformed_header_is_named() {
        for (name, bad) in [
            (HOST, "evil.example:9021"),
            (FROM, "0"),
            (TO, "+2"),
            (CLUSTER, "9"),
            (PROTOCOL, "one"),
            (DIRECTORY_ID, "+00000000000000a"),
            (BOOT, "-1"),
            (URLS, "http://a:1/"),
            (FROM, "18446744073709551616"),
        ] {
            let mut headers = request(&identity(1, 9), 2);
            headers.insert(&name, HeaderValue::from_static(bad));
            let error = identity(2, 9).check_request(&headers).unwrap_err();
            let RequestError::Malformed(found) = error else { panic!("{name}: {error}") };
            assert!(found.eq_ignore_ascii_case(name.as_str()), "{found}");
            headers.remove(&name);
            assert_eq!(identity(2, 9).check_request(&headers), Err(error));
        }
    }

    /// Another process at a peer's old address must not be able to stop this one.
    #[test]
    fn response_from_another_sender_is_refused() {
        let mut headers = HeaderMap::new();
        identity(2, 9).insert_response_headers(&mut headers, 3);
        let receiver = identity(1, 9);
        assert_eq!(
            receiver.check_response(&headers, 2),
            Ok(Responder { cluster_id: None, sender: Sender::new(&process()), leader: 3 })
        );
        assert_eq!(receiver.check_response(&headers, 4), Err(PeerRejection::WrongReceiver));
        assert_eq!(identity(1, 8).check_response(&headers, 2), Err(PeerRejection::BootstrapMismatch));
        assert_eq!(receiver.check_response(&HeaderMap::new(), 2), Err(PeerRejection::BootstrapMismatch));
        headers.remove(BOOT);
        assert_eq!(receiver.check_response(&headers, 2), Err(PeerRejection::WrongReceiver));
    }
}
