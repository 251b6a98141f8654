//! Finds a peer whose host name still resolves to its old address.
//!
//! For example, a rolling update restarts member 3 and then member 2, and each gets a new IP
//! address. While DNS caches the old records, both reach member 1, but neither reaches the other.
//! They would have no quorum once member 1 restarts. So member 1 tells member 2 the address from
//! which member 3 has connected, and member 2 tries it with the port of member 3's URL.
//!
//! Such an address is only a *hint*. It is tried after the peer's URLs have failed, and in a task of
//! its own, so that a wrong hint delays nothing. A connection to it passes the same certificate and
//! identity checks as any other, and a failure there is not reported.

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

/// The hints are tried again at this interval, and at once if they change.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Offers the stream a connection to a hinted address whenever the peer's URLs fail, until the task
/// is cancelled.
pub async fn run(shared: Arc<Shared>, peer: Arc<Peer>) {
    loop {
        peer.until_urls_fail().await;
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

/// Tries all hints at once, and returns a connection to the first address at which the peer responds.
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
/// The address may have passed to another process. If that one runs on a copy of the peer's
/// directory, it must not supersede the peer. If it is empty, a request that names this cluster
/// would make it join, so the ping is anonymous.
async fn try_hint(shared: &Shared, peer: &Peer, url: PeerUrl, hint: Hint) -> Option<Connection> {
    let address = SocketAddr::new(hint.address, url.port());
    if resolve_url(&shared.tls, &url).await.is_ok_and(|resolved| resolved.contains(&address)) {
        // The stream already tries this address.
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
