//! Reverse connections let a member send requests to a peer that it cannot dial.
//!
//! For example, a firewall blocks the peer port of member 3, but member 3 can dial member 1. It
//! opens a connection and upgrades it with `GET /raft/reverse`, which swaps the roles of client and
//! server. Member 1 keeps the connection as its [`Spare`](super::spare::Spare). Once it sends a
//! request on it, member 3 serves that like any other, and opens the next spare.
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

use super::IO_TIMEOUT;
use super::dial::{CONNECT_TIMEOUT, drive, handshake};
use super::handshake::REVERSE;
use super::peer::Peer;
use super::shared::Shared;

/// An unused spare is replaced at this interval, before a NAT gateway forgets it.
const IDLE_MAX: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Keeps the peer at `address` supplied with a spare connection.
pub async fn supply(shared: &Shared, peer: &Peer, address: SocketAddr) -> Infallible {
    loop {
        if let Err(error) = supply_one(shared, peer, address).await {
            tracing::debug!(peer = peer.id, %error, "a reverse connection ended unused");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Opens a spare connection, and passes it to the listener when the peer sends a request.
async fn supply_one(shared: &Shared, peer: &Peer, address: SocketAddr) -> Result<(), Error> {
    let (mut sender, connection) = handshake(shared.tls.connect_member(address, CONNECT_TIMEOUT).await?).await?;
    let mut request = shared.identity.request(Method::GET, REVERSE, peer.id, Bytes::new());
    insert_upgrade_headers(request.headers_mut());
    let upgrading = drive(connection.with_upgrades(), async {
        let response = sender.send_request(request).await?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => upgraded(upgrade::on(response)).await,
            status => Err(format!("the peer returned {status}").into()),
        }
    });
    let (mut connection, buffered) = timeout(IO_TIMEOUT, upgrading).await??;
    if buffered.is_empty() && timeout(IDLE_MAX, connection.read_ahead()).await??.is_empty() {
        return Err("the peer closed it".into());
    }
    connection.unread(&buffered);
    let (to_listener, _) = &shared.reversed;
    Ok(to_listener.send(connection).await?)
}

/// Keeps the connection of a peer's request as its spare, once the response has been sent.
pub fn accept(shared: &Shared, peer: Arc<Peer>, request: Request<Incoming>) {
    shared.tasks.spawn_until(&peer.connections(), async move {
        match upgraded(upgrade::on(request)).await {
            Ok((connection, _)) => {
                peer.spare.put(connection);
                peer.connect_now.notify_one();
            }
            Err(error) => tracing::debug!(peer = peer.id, %error, "cannot accept a reverse connection"),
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
