//! A reverse proxy for the web console of `raftkv demo`, which keeps working whichever member
//! fails.
//!
//! The console draws each member's *position*: its role, its term and its log indexes.

use std::sync::Arc;

use http_body_util::Either;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use raftkv_http::origin::OriginPolicy;
use serde_json::json;
use tokio::net::TcpStream;

use super::network::Network;

/// The positions, or the response of a member.
type Body = Either<String, Incoming>;
type Error = Box<dyn std::error::Error + Send + Sync>;

/// Serves a browser's connection through one member. It closes the connection when another member
/// takes over, so that no request or watch waits for a frozen one.
pub async fn serve(network: Arc<Network>, socket: TcpStream) {
    // Prefer a member that is not cut off: `false` sorts first.
    let healthiest = || network.running().min_by_key(|id| network.faults(*id).is_cut_off);
    let Some(id) = healthiest() else { return };
    let service = service_fn(|request| respond(&network, id, request));
    tokio::select! {
        _ = http1::Builder::new().serve_connection(TokioIo::new(socket), service) => {}
        () = network.until(|| healthiest() != Some(id)) => {}
    }
}

async fn respond(network: &Network, id: usize, request: Request<Incoming>) -> Result<Response<Body>, Error> {
    // A request with a foreign `Host` or `Origin` goes to the member, which rejects it.
    let check_host = true;
    let is_own_page = OriginPolicy::default().check(request.headers(), request.uri(), check_host).is_ok();
    // The demo collects the positions, because a member sees only its own side of a partition.
    if is_own_page && request.uri().path() == "/v1/positions" {
        let positions = network.positions().await;
        // The demo has no credentials. With authentication on, it gets no positions, and relays the
        // browser's request instead.
        if positions.contains_key(&id) {
            return Ok(Response::new(Either::Left(json!({ "positions": positions }).to_string())));
        }
    }
    let socket = TcpStream::connect(network.addresses(id).client).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?.map(Either::Right))
}
