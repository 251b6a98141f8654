//! A reverse proxy for the web console of `raftkv demo`, which keeps working whichever member
//! fails.
//!
//! The console draws each member's *position*: its role, its term and its log indexes. The demo
//! adds what a member does not report: its vote, its entries, and the faults that the user caused.

use std::collections::BTreeMap;
use std::sync::Arc;

use http_body_util::Either;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use raftkv_client::Position;
use raftkv_front_end::http::origin::OriginPolicy;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::logs::Logs;
use super::network::Network;

/// The response of the demo, or of a member.
type ConsoleBody = Either<String, Incoming>;
type Error = Box<dyn std::error::Error + Send + Sync>;

/// A member's position, with what the demo adds.
#[derive(Serialize)]
struct MemberView {
    #[serde(flatten)]
    position: Position,
    is_cut_off: bool,
    separated_from: Vec<u64>,
    log: Option<Value>,
}

/// Serves a browser's connection through one member. It closes the connection when another member
/// takes over, so that no request or watch waits for a frozen one.
pub async fn serve(network: Arc<Network>, logs: Arc<Logs>, socket: TcpStream) {
    let member = healthiest(&network);
    let service = service_fn(|request| respond(&network, &logs, member, request));
    tokio::select! {
        _ = http1::Builder::new().serve_connection(TokioIo::new(socket), service) => {}
        () = network.until(|| healthiest(&network) != member) => {}
    }
}

/// Returns the running member that the partitions affect least.
fn healthiest(network: &Network) -> Option<u64> {
    let faults = network.faults();
    // `false` sorts first.
    network.running().min_by_key(|id| (faults.is_cut_off(*id), faults.separated_from(*id).len()))
}

async fn respond(
    network: &Network,
    logs: &Logs,
    member: Option<u64>,
    request: Request<Incoming>,
) -> Result<Response<ConsoleBody>, Error> {
    // A request with a foreign `Host` or `Origin` goes to the member, which rejects it.
    let check_host = true;
    let is_own_page = OriginPolicy::default().check(request.headers(), request.uri(), check_host).is_ok();
    // The demo collects the positions, because a member sees only its own side of a partition.
    if is_own_page
        && request.uri().path() == "/v1/positions"
        && let Some(report) = report(network, logs, member).await
    {
        return Ok(Response::builder()
            .header(CONTENT_TYPE, "application/json")
            .body(Either::Left(report.to_string()))?);
    }
    let Some(id) = member else {
        let commands = Vec::from_iter(network.faults().explain().into_iter().map(|fault| fault.undo));
        let text = format!("No member is running. Type `{}` in the demo, and reload this page.\n", commands.join("; "));
        return Ok(Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).body(Either::Left(text))?);
    };
    let socket = TcpStream::connect(network.addresses(id).client).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?.map(Either::Right))
}

/// Returns the positions and the faults, or `None` if `member` must respond to the browser itself.
///
/// The demo has no credentials, so a member with authentication gives it no position. The demo then
/// reveals nothing of that member's log.
async fn report(network: &Network, logs: &Logs, member: Option<u64>) -> Option<Value> {
    // Read the logs before the positions. A position permits showing that member's log, so the log
    // must not be newer than the position.
    let mut logs = logs.latest().await;
    let positions = network.positions().await;
    if member.is_some_and(|id| !positions.contains_key(&id)) {
        return None;
    }
    let faults = network.faults();
    let mut views = BTreeMap::new();
    for (id, position) in positions {
        let (is_cut_off, separated_from) = (faults.is_cut_off(id), faults.separated_from(id));
        views.insert(id, MemberView { position, is_cut_off, separated_from, log: logs.remove(&id) });
    }
    Some(json!({ "positions": views, "faults": faults.explain() }))
}
