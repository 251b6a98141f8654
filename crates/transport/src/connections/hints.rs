//! Finds a peer whose host name still resolves to its old address.
//!
//! For example, a rolling update restarts member 3 and then member 2, and each gets a new IP
//! address. While DNS caches the old records, both reach member 1, but neither reaches the other.
//! The cluster would lose its quorum once member 1 restarts. So member 1 tells member 2 the IP
//! address from which member 3 has connected, and member 2 dials that address with the port of
//! member 3's URL.
//!
//! Such an address is only a *hint*. A member tries hints and the peer's URLs at the same time, in
//! separate tasks, so that neither a wrong hint nor a stale name delays the other. A connection to
//! a hinted address must pass the same certificate and identity checks as any other. A failure at a
//! hinted address is not reported.
//!
//! A hint only has to outlast a stale DNS record, and its address may since belong to another
//! service. So a member gives up on a hint that has failed for [`FAILING_TIME_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::Empty;
use hyper::Request;
use hyper::header::HOST;
use raftkv_cluster::PeerUrl;
use raftkv_net::Connection;
use tokio::time::{Instant, sleep, timeout};

use super::dial::{dial_address, drive, handshake, resolve_url};
use crate::protocol::handshake::PING;
use crate::state::address_hints::Hint;
use crate::state::peer::Peer;
use crate::state::shared::Shared;

/// The interval between attempts to connect to the hinted addresses. A change of the hints triggers
/// an attempt immediately.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a member keeps trying a hint that fails.
const FAILING_TIME_MAX: Duration = Duration::from_secs(60);

/// Tries the hinted addresses while the peer's stream is closed, until this task is cancelled.
///
/// A successful connection goes into the peer's `hinted_slot`, where the task that opens the stream
/// picks it up.
pub async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    loop {
        peer.until_disconnected().await;
        tokio::select! {
            biased;
            () = peer.until_connected() => {}
            () = search(&shared, &peer) => {}
        }
    }
}

/// Tries the hinted addresses during one disconnection, until this future is dropped.
async fn search(shared: &Shared, peer: &Peer) {
    let mut first_attempts = FirstAttempts::default();
    loop {
        let changed = shared.address_hints.changed();
        let hints = first_attempts.select(shared.address_hints.of(peer.id), Instant::now());
        let attempt = async {
            if let Some(connection) = connect(shared, peer, &hints).await {
                peer.hinted_slot.put(connection);
                peer.connect_now.notify_one();
            }
            sleep(RETRY_INTERVAL).await;
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = attempt => {}
        }
    }
}

/// When each of a peer's hints was first tried.
#[derive(Default)]
struct FirstAttempts(BTreeMap<Hint, Instant>);

impl FirstAttempts {
    /// Returns the current `hints` that are still worth trying.
    fn select(&mut self, mut hints: BTreeSet<Hint>, now: Instant) -> BTreeSet<Hint> {
        self.0.retain(|hint, _| hints.contains(hint));
        hints.retain(|hint| now - *self.0.entry(*hint).or_insert(now) < FAILING_TIME_MAX);
        hints
    }
}

/// Tries all hints concurrently. Returns a connection to the first address at which the peer
/// responds.
async fn connect(shared: &Shared, peer: &Peer, hints: &BTreeSet<Hint>) -> Option<Connection> {
    let mut attempts = FuturesUnordered::new();
    // A URL with an IP address cannot be stale: the member changes its URL when it moves.
    for (_, url) in peer.urls().into_iter().filter(|(_, url)| url.has_name()) {
        attempts.extend(hints.iter().map(|hint| try_hint(shared, peer, url.clone(), *hint)));
    }
    while let Some(attempt) = attempts.next().await {
        if attempt.is_some() {
            return attempt;
        }
    }
    None
}

/// Returns a new connection to the hinted address with the port of `url`, if the hinted process
/// responds to a ping there.
///
/// The address may have been reassigned to another process, which calls for two precautions. First,
/// the responder must be the incarnation that the hint names. Otherwise a process on a copy of the
/// peer's data directory could supersede the peer. Second, the ping is anonymous, because a request
/// that names this cluster would make a process without data join the cluster.
async fn try_hint(shared: &Shared, peer: &Peer, url: PeerUrl, hint: Hint) -> Option<Connection> {
    let address = SocketAddr::new(hint.address, url.port());
    if resolve_url(&shared.tls, &url).await.is_ok_and(|resolved| resolved.contains(&address)) {
        // DNS returns this address, so the task that opens the stream already dials it.
        return None;
    }
    let (mut sender, connection) = handshake(dial_address(&shared.tls, peer, address).await.ok()?).await.ok()?;
    let ping = Request::get(PING).header(HOST, url.authority()).body(Empty::<Bytes>::new());
    let response = drive(connection, sender.send_request(ping.expect("a peer URL is ASCII")));
    let response = timeout(shared.io_timeout(), response).await.ok()?.ok()?;
    let responder = shared.identity.check_response(response.headers(), peer.id).ok()?;
    if responder.sender.incarnation != hint.incarnation {
        return None;
    }
    dial_address(&shared.tls, peer, address).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::handshake::Incarnation;

    /// The peer restarts at the same address, and only one of two members notices it.
    #[test]
    fn hint_is_tried_for_a_minute_unless_it_changes() {
        let [old, new] = [1, 2]
            .map(|boot| Hint { address: [10, 0, 0, 3].into(), incarnation: Incarnation { directory_id: 7, boot } });
        let (mut first_attempts, began) = (FirstAttempts::default(), Instant::now());
        for (seconds, known, tried) in [
            (0, &[old][..], &[old][..]),
            (59, &[old], &[old]),
            (60, &[old], &[]),
            (600, &[old, new], &[new]),
            (659, &[new], &[new]),
            (660, &[new], &[]),
            (661, &[old, new], &[old]),
        ] {
            let now = began + Duration::from_secs(seconds);
            let selected = first_attempts.select(known.iter().copied().collect(), now);
            assert_eq!(Vec::from_iter(selected), tried, "after {seconds} s");
        }
    }
}
