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
use tokio::time::{sleep, timeout};

use super::dial::{dial_address, drive, handshake, resolve_url};
use crate::protocol::handshake::PING;
use crate::state::address_hints::Hint;
use crate::state::peer::Peer;
use crate::state::shared::Shared;

/// The interval between attempts to connect to the hinted addresses. A change of the hints triggers
/// an attempt immediately.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Tries the hinted addresses while the peer's stream is closed, until this task is cancelled.
///
/// A successful connection goes into the peer's `hinted_slot`, where the task that opens the stream
/// picks it up.
pub async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    loop {
        peer.until_disconnected().await;
        let changed = shared.address_hints.changed();
        let attempt = async {
            if let Some(connection) = connect(&shared, &peer).await {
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

/// Tries all hints concurrently. Returns a connection to the first address at which the peer
/// responds.
async fn connect(shared: &Shared, peer: &Peer) -> Option<Connection> {
    let hints = shared.address_hints.of(peer.id);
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
