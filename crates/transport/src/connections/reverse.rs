//! Reverse connections let a member send requests to a peer that it cannot dial.
//!
//! For example, a firewall blocks the peer port of member 3, but member 3 can dial member 1. Member
//! 3 opens a connection and upgrades it with `GET /raft/reverse`, which swaps the roles of client
//! and server. Member 1 keeps the connection in a
//! [`ConnectionSlot`](crate::state::connection_slot::ConnectionSlot) until it has a request to
//! send. Member 3 serves that request like any other, and opens the next reverse connection.
//!
//! So streams, forwarded requests and snapshots all work if either member can dial the other.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderMap, HeaderValue, UPGRADE};
use hyper::upgrade::{self, OnUpgrade};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use raftkv_net::Connection;
use tokio::time::{sleep, timeout};

use super::dial::{dial_address, drive, handshake};
use crate::protocol::handshake::REVERSE;
use crate::state::peer::Peer;
use crate::state::shared::Shared;

/// An unused connection is replaced at this interval, before a NAT gateway drops it as idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Keeps a reverse connection to the peer at `address` open. Opens the next one whenever the peer
/// uses the current one.
pub async fn supply(shared: &Shared, peer: &Peer, address: SocketAddr) -> Infallible {
    loop {
        if let Err(error) = supply_one(shared, peer, address).await {
            tracing::debug!(peer = peer.id.0, %error, "a reverse connection ended unused");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Opens a reverse connection, and passes it to the listener when the peer sends a request.
async fn supply_one(shared: &Shared, peer: &Peer, address: SocketAddr) -> Result<(), Error> {
    let dialed = dial_address(&shared.tls, peer, address).await?;
    let (mut sender, connection) = handshake(dialed).await?;
    let mut request = shared.identity.request(Method::GET, REVERSE, peer.id, Bytes::new());
    peer.adapt_request(request.headers_mut());
    insert_upgrade_headers(request.headers_mut());
    let upgrading = drive(connection.with_upgrades(), async {
        let response = sender.send_request(request).await?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => upgraded(upgrade::on(response)).await,
            status => Err(format!("the peer returned {status}").into()),
        }
    });
    let (mut connection, buffered) = timeout(shared.io_timeout(), upgrading).await??;

    // Wait for the peer's first request, unless it has arrived together with the response.
    if buffered.is_empty() {
        let received = timeout(IDLE_TIMEOUT, connection.read_ahead()).await??;
        if received.is_empty() {
            return Err("the peer closed the connection".into());
        }
    }
    connection.unread(&buffered);
    Ok(shared.reversed_sender.send(connection).await?)
}

/// Handles `GET /raft/reverse`: after the upgrade, stores the connection in the peer's slot.
pub fn accept(shared: &Shared, peer: Arc<Peer>, request: Request<Incoming>) {
    shared.tasks.spawn_until(&peer.connections(), async move {
        match upgraded(upgrade::on(request)).await {
            Ok((connection, _)) => {
                peer.reverse_slot.put(connection);
                peer.connect_now.notify_one();
            }
            Err(error) => tracing::debug!(peer = peer.id.0, %error, "cannot accept a reverse connection"),
        }
    });
}

/// Inserts the headers that both the request and the response of an upgrade need.
pub fn insert_upgrade_headers(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("raft-reverse"));
}

/// Returns the upgraded connection, and the bytes that were already read from it.
async fn upgraded(upgrade: OnUpgrade) -> Result<(Connection, Bytes), Error> {
    let parts = upgrade.await?.downcast::<TokioIo<Connection>>().expect("all peer connections have this type");
    Ok((parts.io.into_inner(), parts.read_buf))
}
