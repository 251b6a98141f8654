//! The request and response headers that identify a member to its peers.
//!
//! A receiver checks the version first, then the header syntax, the bootstrap hash, the receiver ID
//! and the cluster ID. The receiver trusts nothing else from a member of another cluster, not even
//! a claim that the receiver was removed. A member that does not know its own cluster ID yet
//! accepts any cluster ID.
//!
//! Two values identify a cluster. The *bootstrap hash* is the hash of its initial members, and is
//! known from the start. The *cluster ID* is a random number that the first leader commits. It
//! tells apart two clusters that were created one after the other at the same addresses.

use std::sync::OnceLock;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HOST, HeaderMap, HeaderName, HeaderValue};
use hyper::{Method, Request};
use parking_lot::Mutex;
use raftkv_cluster::{
    ClusterId, LogSummary, MemberId, PeerUrl, Process, Profile, URLS_MAX, format_cluster_ids, parse_cluster_ids,
    parse_hex,
};
use serde::{Deserialize, Serialize};

use super::rejection::{PeerRejection, RequestError};

/// The version of the peer protocol that this member speaks: headers, endpoints, frames and the
/// encoding of forwarded writes.
///
/// Each request and response names a range of versions: the version in which it is written, and the
/// newest version that its sender speaks.
pub const VERSION: u64 = 8;

pub const STREAM: &str = "/raft/stream/message";
pub const ENTRY_STREAM: &str = "/raft/stream/entries";
pub const REVERSE: &str = "/raft/reverse";
pub const SNAPSHOT: &str = "/raft/snapshot";
pub const CALL: &str = "/raft/call";
pub const DISCOVERY: &str = "/v1/discovery";
pub const JOIN: &str = "/raft/join";
/// The path of a ping, named as in etcd.
pub const PING: &str = "/raft/probing";

/// The `Host` of a request until [`set_host`] replaces it.
const FIXED_HOST: HeaderValue = HeaderValue::from_static("raft");
/// Marks a request as coming from a member when its `Host` is not the fixed one. A web page cannot
/// forge this header, because browsers do not let it set a header that begins with `Sec-`.
const MEMBER: HeaderName = HeaderName::from_static("sec-raft-member");

const FROM: HeaderName = HeaderName::from_static("x-raft-from");
const TO: HeaderName = HeaderName::from_static("x-raft-to");
const BOOTSTRAP_HASH: HeaderName = HeaderName::from_static("x-raft-bootstrap-hash");
const PROTOCOL: HeaderName = HeaderName::from_static("x-raft-version");
const NEWEST: HeaderName = HeaderName::from_static("x-raft-newest-version");
const PROFILE: HeaderName = HeaderName::from_static("x-raft-profile");
const CLUSTER_ID: HeaderName = HeaderName::from_static("x-raft-cluster-id");
const REPLACES: HeaderName = HeaderName::from_static("x-raft-replaces-cluster-id");
const DIRECTORY_ID: HeaderName = HeaderName::from_static("x-raft-directory-id");
const BOOT: HeaderName = HeaderName::from_static("x-raft-boot");
const URLS: HeaderName = HeaderName::from_static("x-raft-peer-urls");
const LEADER: HeaderName = HeaderName::from_static("x-raft-leader");
const LOG: HeaderName = HeaderName::from_static("x-raft-log");

/// This member, as it identifies itself to peers.
pub struct LocalIdentity {
    pub id: MemberId,
    pub bootstrap_hash: u64,
    /// Unset until this member learns its cluster ID.
    cluster_id: OnceLock<ClusterId>,
    /// The lost clusters that this member replaced in a disaster recovery.
    replaces: Vec<ClusterId>,
    sender: Sender,
    urls: HeaderValue,
    /// The summary of this member's log, as of the node's last tick.
    pub log: Mutex<Option<LogSummary>>,
}

/// The process that sends a request or a response, and its *profile*: the attributes that a member
/// advertises, such as its name and client URLs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    pub incarnation: Incarnation,
    /// The [`Profile`] as JSON. A receiver parses the profile only for a process that it does not
    /// know yet. `None` if the sender believes that the receiver already has the profile.
    profile: Option<HeaderValue>,
    /// The summary of the sender's log. Only a request for the control stream includes it.
    pub log: Option<LogSummary>,
}

impl Sender {
    fn new(process: &Process) -> Self {
        let incarnation = Incarnation { directory_id: process.directory_id, boot: process.boot };
        Sender { incarnation, profile: Some(format_profile(&process.profile)), log: None }
    }

    fn from_headers(headers: &HeaderMap, incarnation: Incarnation) -> Self {
        let profile = headers.get(PROFILE).cloned();
        let log = headers.get(LOG).and_then(|json| serde_json::from_slice(json.as_bytes()).ok());
        Sender { incarnation, profile, log }
    }

    /// Parses the sender's profile and returns its process.
    ///
    /// Fails with `Busy` if the profile was omitted. The sender must then reopen its stream, which
    /// sends the profile, and retry.
    pub fn process(&self) -> Result<Process, RequestError> {
        let Incarnation { directory_id, boot } = self.incarnation;
        let profile = serde_json::from_slice(self.profile.as_ref().ok_or(RequestError::Busy)?.as_bytes());
        Ok(Process { directory_id, boot, profile: profile.map_err(|_| RequestError::Malformed("X-Raft-Profile"))? })
    }
}

/// One run of a member's process on a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation {
    /// Identifies the data directory. A copy of the directory has the same ID.
    pub directory_id: u64,
    /// Increases with each start of a process on the directory.
    pub boot: u64,
}

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requester {
    pub id: MemberId,
    pub cluster_id: Option<ClusterId>,
    pub sender: Sender,
    pub urls: Vec<PeerUrl>,
}

/// The sender of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Responder {
    pub cluster_id: Option<ClusterId>,
    pub sender: Sender,
    /// The sender's current leader, if it knows one.
    pub leader: Option<MemberId>,
}

impl LocalIdentity {
    pub fn new(id: MemberId, bootstrap_hash: u64, process: &Process, urls: &[PeerUrl]) -> Self {
        let cluster_id = OnceLock::new();
        let sender = Sender::new(process);
        let urls = format_urls(urls);
        LocalIdentity { id, bootstrap_hash, cluster_id, replaces: Vec::new(), sender, urls, log: Mutex::default() }
    }

    /// Sets the replaced clusters, whose members are told to stop.
    pub fn replacing(self, replaces: Vec<ClusterId>) -> Self {
        LocalIdentity { replaces, ..self }
    }

    /// Returns whether the responder replaced this member's cluster in a disaster recovery. As
    /// proof, the responder must list this member's cluster ID among the clusters that it has
    /// replaced.
    pub fn is_replaced_by(&self, headers: &HeaderMap) -> bool {
        let Some(own) = self.cluster_id.get() else { return false };
        let replaced = headers.get(&REPLACES).and_then(|ids| parse_cluster_ids(ids.to_str().ok()?));
        replaced.is_some_and(|replaced| replaced.contains(own))
    }

    /// Sets the cluster ID, which never changes.
    pub fn set_cluster_id(&self, cluster_id: ClusterId) {
        self.cluster_id.get_or_init(|| cluster_id);
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id.get().copied()
    }

    /// Returns whether both cluster IDs are known and differ.
    pub fn is_another_cluster(&self, cluster_id: Option<ClusterId>) -> bool {
        match (self.cluster_id.get(), cluster_id) {
            (Some(own), Some(other)) => *own != other,
            (None, _) | (_, None) => false,
        }
    }

    /// Returns the boot number of this process.
    pub fn boot(&self) -> u64 {
        self.sender.incarnation.boot
    }

    /// Creates a request to member `to`, with all headers.
    pub fn request(&self, method: Method, path: &'static str, to: MemberId, body: Bytes) -> Request<Full<Bytes>> {
        self.request_with(method, path, to, Full::new(body))
    }

    /// Like [`LocalIdentity::request`], with any type of body.
    pub fn request_with<B>(&self, method: Method, path: &'static str, to: MemberId, body: B) -> Request<B> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = hyper::Uri::from_static(path);
        let headers = request.headers_mut();
        headers.insert(HOST, FIXED_HOST);
        self.insert_sender(headers);
        headers.insert(TO, to.0.into());
        headers.insert(URLS, self.urls.clone());
        if path == STREAM
            && let Some(log) = *self.log.lock()
        {
            let json = serde_json::to_vec(&log).expect("a summary is plain data");
            headers.insert(LOG, HeaderValue::try_from(json).expect("a summary is ASCII"));
        }
        request
    }

    /// Inserts the response headers, which identify this member and its current leader.
    pub fn insert_response_headers(&self, headers: &mut HeaderMap, leader: Option<MemberId>) {
        self.insert_sender(headers);
        headers.insert(LEADER, MemberId::or_zero(leader).into());
        if !self.replaces.is_empty() {
            let ids = HeaderValue::try_from(format_cluster_ids(&self.replaces)).expect("numbers and commas are valid");
            headers.insert(REPLACES, ids);
        }
    }

    fn insert_sender(&self, headers: &mut HeaderMap) {
        headers.insert(FROM, self.id.0.into());
        headers.insert(BOOTSTRAP_HASH, format_hex(self.bootstrap_hash));
        if let Some(cluster_id) = self.cluster_id.get() {
            headers.insert(CLUSTER_ID, format_hex(cluster_id.get()));
        }
        headers.insert(DIRECTORY_ID, format_hex(self.sender.incarnation.directory_id));
        headers.insert(BOOT, self.sender.incarnation.boot.into());
        headers.extend(self.sender.profile.clone().map(|profile| (PROFILE, profile)));
        insert_versions(headers);
    }

    /// Checks the headers of a request.
    ///
    /// The caller must still check the sender's directory ID with the node, and its boot number.
    pub fn check_request(&self, headers: &HeaderMap) -> Result<Requester, RequestError> {
        check_host_and_version(headers)?;
        let id = decimal(headers, &FROM).and_then(MemberId::from_optional);
        let id = id.ok_or(RequestError::Malformed("X-Raft-From"))?;
        let to = decimal(headers, &TO).map(MemberId).ok_or(RequestError::Malformed("X-Raft-To"))?;
        let bootstrap_hash = hex(headers, &BOOTSTRAP_HASH).ok_or(RequestError::Malformed("X-Raft-Bootstrap-Hash"))?;
        let directory_id = hex(headers, &DIRECTORY_ID).ok_or(RequestError::Malformed("X-Raft-Directory-ID"))?;
        let boot = decimal(headers, &BOOT).ok_or(RequestError::Malformed("X-Raft-Boot"))?;
        let urls = urls(headers).ok_or(RequestError::Malformed("X-Raft-Peer-URLs"))?;
        let cluster_id = cluster_id(headers);

        if cluster_id.is_some_and(|cluster_id| self.replaces.contains(&cluster_id)) {
            return Err(PeerRejection::ClusterReplaced.into());
        }
        if bootstrap_hash != self.bootstrap_hash {
            return Err(PeerRejection::BootstrapMismatch.into());
        }
        if to != self.id {
            return Err(PeerRejection::WrongReceiver.into());
        }
        if id == self.id {
            return Err(RequestError::Malformed("X-Raft-From has the receiver's own member ID"));
        }
        if self.is_another_cluster(cluster_id) {
            return Err(PeerRejection::AnotherCluster.into());
        }
        Ok(Requester {
            id,
            cluster_id,
            sender: Sender::from_headers(headers, Incarnation { directory_id, boot }),
            urls,
        })
    }

    /// Checks that a response comes from member `peer` of this cluster.
    ///
    /// The caller still has to check the sender's directory ID and boot number.
    pub fn check_response(&self, headers: &HeaderMap, peer: MemberId) -> Result<Responder, PeerRejection> {
        if is_other_version(headers) {
            return Err(PeerRejection::Version);
        }
        if hex(headers, &BOOTSTRAP_HASH) != Some(self.bootstrap_hash) {
            return Err(PeerRejection::BootstrapMismatch);
        }
        let cluster_id = cluster_id(headers);
        if self.is_another_cluster(cluster_id) {
            return Err(PeerRejection::AnotherCluster);
        }
        match (decimal(headers, &FROM), hex(headers, &DIRECTORY_ID), decimal(headers, &BOOT)) {
            (Some(from), Some(directory_id), Some(boot)) if MemberId(from) == peer => Ok(Responder {
                cluster_id,
                sender: Sender::from_headers(headers, Incarnation { directory_id, boot }),
                leader: decimal(headers, &LEADER).and_then(MemberId::from_optional),
            }),
            _ => Err(PeerRejection::WrongReceiver),
        }
    }
}

/// Creates a request for a discovery report. The request has no peer headers, because client ports
/// also serve this endpoint.
pub fn discovery_request(url: &PeerUrl) -> Request<Full<Bytes>> {
    Request::get(DISCOVERY).header(HOST, url.authority()).body(Full::default()).expect("a peer URL is ASCII")
}

/// Creates a discovery request that also names the sender's cluster and URLs.
pub fn invitation(url: &PeerUrl, cluster_id: ClusterId, own_urls: &[PeerUrl]) -> Request<Full<Bytes>> {
    let mut request = discovery_request(url);
    let headers = request.headers_mut();
    headers.insert(HOST, FIXED_HOST);
    headers.insert(CLUSTER_ID, format_hex(cluster_id.get()));
    headers.insert(URLS, format_urls(own_urls));
    insert_versions(headers);
    request
}

/// Creates a joining member's request for a member ID. The request does not identify a cluster.
pub fn join_request(body: Bytes) -> Request<Full<Bytes>> {
    let mut request = Request::post(JOIN).header(HOST, FIXED_HOST).body(Full::new(body)).expect("the path is valid");
    insert_versions(request.headers_mut());
    request
}

/// Sets a request's `Host` header to the receiver's host, so that a proxy can route the request.
pub fn set_host(headers: &mut HeaderMap, url: &PeerUrl) {
    headers.insert(HOST, HeaderValue::try_from(url.authority()).expect("a peer URL is ASCII"));
    headers.insert(MEMBER, HeaderValue::from_static("1"));
}

/// Removes the profile from a request or a response. Use this when the receiver already has the
/// profile.
pub fn omit_profile(headers: &mut HeaderMap) {
    headers.remove(PROFILE);
}

/// Returns whether a member has omitted its profile from a request.
///
/// A member omits its profile only while it has an open stream from the receiver. The member then
/// already knows the receiver's profile, so the response can omit that profile too.
pub fn has_omitted_profile(headers: &HeaderMap) -> bool {
    headers.contains_key(MEMBER) && !headers.contains_key(PROFILE)
}

pub fn insert_versions(headers: &mut HeaderMap) {
    headers.insert(PROTOCOL, VERSION.into());
    headers.insert(NEWEST, VERSION.into());
}

/// Returns whether the sender of `headers` names a range of versions that excludes this member's.
pub fn is_other_version(headers: &HeaderMap) -> bool {
    let oldest = decimal(headers, &PROTOCOL);
    let newest = decimal(headers, &NEWEST).or(oldest);
    oldest.is_some_and(|oldest| oldest > VERSION) || newest.is_some_and(|newest| newest < VERSION)
}

/// Checks the `Host` and version headers, which every request has.
///
/// The `Host` check blocks requests from web pages. After DNS rebinding, a page can set every
/// `X-Raft-*` header, but neither [`FIXED_HOST`] nor [`MEMBER`].
pub fn check_host_and_version(headers: &HeaderMap) -> Result<(), RequestError> {
    if headers.get(HOST) != Some(&FIXED_HOST) && !headers.contains_key(MEMBER) {
        return Err(RequestError::Malformed("Host"));
    }
    match decimal(headers, &PROTOCOL) {
        Some(_) if is_other_version(headers) => Err(PeerRejection::Version.into()),
        Some(_) => Ok(()),
        None => Err(RequestError::Malformed("X-Raft-Version")),
    }
}

fn format_hex(value: u64) -> HeaderValue {
    HeaderValue::try_from(format!("{value:016x}")).expect("hex digits are ASCII")
}

fn hex(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    parse_hex(headers.get(name)?.to_str().ok()?)
}

pub fn cluster_id(headers: &HeaderMap) -> Option<ClusterId> {
    hex(headers, &CLUSTER_ID).and_then(ClusterId::new)
}

fn decimal(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    parse_decimal(headers.get(name)?.to_str().ok()?)
}

fn parse_decimal(text: &str) -> Option<u64> {
    // `parse` alone would accept a sign.
    if !text.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

fn format_profile(profile: &Profile) -> HeaderValue {
    let mut json = serde_json::to_vec(profile).expect("a profile is plain data");
    // Remove DEL, the only character that is invalid in a header and that JSON does not escape.
    json.retain(|byte| *byte != 0x7f);
    HeaderValue::try_from(json).expect("the control characters are escaped")
}

fn format_urls(urls: &[PeerUrl]) -> HeaderValue {
    HeaderValue::try_from(Vec::from_iter(urls.iter().map(PeerUrl::canonical)).join("+")).expect("a peer URL is ASCII")
}

/// Returns the sender's peer URLs, or `None` if they are missing, invalid or too many.
pub fn urls(headers: &HeaderMap) -> Option<Vec<PeerUrl>> {
    let text = headers.get(URLS)?.to_str().ok()?;
    let mut urls = Vec::new();
    for url in text.split('+') {
        if urls.len() == URLS_MAX {
            return None;
        }
        urls.push(PeerUrl::parse(url).ok()?);
    }
    Some(urls)
}

#[cfg(test)]
mod tests {
    use raftkv_cluster::ClientUrl;

    use super::*;

    fn process() -> Process {
        let client_urls = vec![ClientUrl::parse("https://kv.example:443").unwrap()];
        let addresses = [("other".to_owned(), "kv.example:1".to_owned())].into();
        let profile = Profile {
            name: "Jürgen's\tmachine".to_owned(),
            client_urls,
            addresses,
            command_format: 3,
            ..Profile::default()
        };
        Process { directory_id: 0xabc, boot: 7, profile }
    }

    fn identity(id: u64, bootstrap_hash: u64) -> LocalIdentity {
        LocalIdentity::new(
            MemberId(id),
            bootstrap_hash,
            &process(),
            &[PeerUrl::parse("http://a:1").unwrap(), PeerUrl::parse("http://b:2").unwrap()],
        )
    }

    fn request(from: &LocalIdentity, to: u64) -> HeaderMap {
        from.request(Method::GET, STREAM, MemberId(to), Bytes::new()).headers().clone()
    }

    #[test]
    fn request_names_its_sender() {
        let requester = identity(2, 9).check_request(&request(&identity(1, 9), 2)).unwrap();
        assert_eq!((requester.id, requester.sender.process(), requester.urls.len()), (MemberId(1), Ok(process()), 2));
    }

    #[test]
    fn stream_request_has_the_latest_log_summary() {
        let sender = identity(1, 9);
        for log in [None, Some(LogSummary { last: 7, last_hash: u64::MAX, ..LogSummary::default() })] {
            *sender.log.lock() = log;
            assert_eq!(identity(2, 9).check_request(&request(&sender, 2)).unwrap().sender.log, log);
        }
    }

    #[test]
    fn member_may_have_16_addresses() {
        let is_accepted = |count: usize| {
            let requester =
                LocalIdentity::new(MemberId(1), 9, &process(), &vec![PeerUrl::parse("http://a:1").unwrap(); count]);
            identity(2, 9).check_request(&request(&requester, 2)).is_ok()
        };
        assert_eq!((URLS_MAX, is_accepted(URLS_MAX), is_accepted(URLS_MAX + 1)), (16, true, false));
    }

    #[test]
    fn request_is_checked_version_first_receiver_last() {
        let check = |headers: &HeaderMap| identity(2, 9).check_request(headers).unwrap_err();
        let mut headers = request(&identity(1, 8), 3);
        assert_eq!(check(&headers), PeerRejection::BootstrapMismatch.into(), "the receiver differs too");
        headers.insert(PROTOCOL, (VERSION + 1).into());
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
            (BOOTSTRAP_HASH, "9"),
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
    fn response_from_another_sender_is_rejected() {
        let mut headers = HeaderMap::new();
        identity(2, 9).insert_response_headers(&mut headers, Some(MemberId(3)));
        let receiver = identity(1, 9);
        assert_eq!(
            receiver.check_response(&headers, MemberId(2)),
            Ok(Responder { cluster_id: None, sender: Sender::new(&process()), leader: Some(MemberId(3)) })
        );
        assert_eq!(receiver.check_response(&headers, MemberId(4)), Err(PeerRejection::WrongReceiver));
        assert_eq!(identity(1, 8).check_response(&headers, MemberId(2)), Err(PeerRejection::BootstrapMismatch));
        assert_eq!(receiver.check_response(&HeaderMap::new(), MemberId(2)), Err(PeerRejection::BootstrapMismatch));
        headers.remove(BOOT);
        assert_eq!(receiver.check_response(&headers, MemberId(2)), Err(PeerRejection::WrongReceiver));
        headers.insert(NEWEST, (VERSION - 1).into());
        assert_eq!(receiver.check_response(&headers, MemberId(2)), Err(PeerRejection::Version));
    }
}
