//! The IP addresses from which the members have connected to each other.
//!
//! Each member records the source addresses of its peers' connections, and sends these addresses to
//! every peer that opens a stream. [`hints`](crate::connections::hints) explains how they are used.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use raftkv_cluster::MemberId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::protocol::handshake::Incarnation;

/// The response header with the responder's [`Sources`] as JSON.
const HEADER: HeaderName = HeaderName::from_static("x-raft-peer-addresses");

/// A peer process that has passed a member's handshake, and the IP address that the process
/// connected from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Hint {
    pub address: IpAddr,
    pub incarnation: Incarnation,
}

/// The source of each peer's most recent connection, as one member has observed it.
type Sources = BTreeMap<MemberId, Hint>;

/// The source addresses that this member and each of its peers have observed.
///
/// Each member's observations are stored separately, because one member's may be out of date, or
/// may show only the address of a NAT gateway.
pub struct AddressHints {
    own_id: MemberId,
    by_observer: watch::Sender<BTreeMap<MemberId, Sources>>,
}

impl AddressHints {
    pub fn new(own_id: MemberId) -> Self {
        AddressHints { own_id, by_observer: watch::Sender::default() }
    }

    /// Records the source address of a peer whose request has passed the handshake.
    pub fn record_source(&self, peer: MemberId, address: IpAddr, incarnation: Incarnation) {
        let hint = Hint { address: address.to_canonical(), incarnation };
        self.by_observer.send_if_modified(|all| all.entry(self.own_id).or_default().insert(peer, hint) != Some(hint));
    }

    /// Adds the source addresses that this member has observed to the headers of a response.
    pub fn insert_header(&self, headers: &mut HeaderMap) {
        if let Some(sources) = self.by_observer.borrow().get(&self.own_id) {
            let json = serde_json::to_vec(sources).expect("the addresses are plain data");
            headers.insert(HEADER, HeaderValue::try_from(json).expect("the addresses are ASCII"));
        }
    }

    /// Records the source addresses that `peer` reports in a response. The response must have
    /// passed the handshake.
    pub fn record_header(&self, peer: MemberId, headers: &HeaderMap) {
        let parse = |json: &HeaderValue| serde_json::from_slice::<Sources>(json.as_bytes()).ok();
        if let Some(sources) = headers.get(HEADER).and_then(parse) {
            self.by_observer.send_if_modified(|all| all.insert(peer, sources.clone()) != Some(sources));
        }
    }

    /// Returns the addresses from which `peer` last connected to each member.
    pub fn of(&self, peer: MemberId) -> BTreeSet<Hint> {
        self.by_observer.borrow().values().filter_map(|sources| sources.get(&peer).copied()).collect()
    }

    /// Returns a future that completes when the observations next change after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.by_observer.subscribe();
        async move { changes.changed().await.expect("the tasks of the transport share the sender") }
    }

    /// Forgets the addresses of a removed peer, and the addresses that this peer has reported.
    pub fn forget(&self, peer: MemberId) {
        self.by_observer.send_modify(|all| {
            all.remove(&peer);
            for sources in all.values_mut() {
                sources.remove(&peer);
            }
        });
    }
}
