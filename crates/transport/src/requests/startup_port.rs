//! Serves the peer port until raft starts.
//!
//! Startup can take a long time, and peers must not mistake this member for one that is down. So
//! the port answers discovery requests with a [`Report`], such as "loading" or "empty", and all
//! other requests with 503. The port also records the members that connect in [`InboundPeers`],
//! because they reveal an existing cluster.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use raftkv_cluster::discovery::Report;
use raftkv_net::{Connection, ConnectionRejection, Listener, Port, PortLimits, Protocol, Tls};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::IO_TIMEOUT;
use crate::protocol::handshake::{DISCOVERY, insert_versions};
use crate::protocol::rejection::{EMPTY, LOADING, NEEDS_TLS_RESPONSE, REJECTION};
use crate::protocol::versioned_report::VersionedReport;
use crate::state::inbound_peers::InboundPeers;

/// Bounds the memory of stalled TLS handshakes.
const CONNECTIONS_MAX: usize = 256;

/// The bound peer port of a member that is starting.
pub struct StartupPort {
    listeners: Vec<Listener>,
    report: watch::Sender<Report>,
    _stop: DropGuard,
}

impl StartupPort {
    /// Serves `report` on the listeners.
    pub fn serve(listeners: Vec<Listener>, tls: Tls, report: Report, inbound_peers: InboundPeers) -> io::Result<Self> {
        // The task serves duplicates of the sockets, so that the port stays bound when the
        // transport takes over.
        let duplicates = raftkv_net::duplicate(&listeners)?;
        let report = watch::Sender::new(report);
        let stop = CancellationToken::new();
        let reporter =
            Reporter { report: report.subscribe(), inbound_peers, timeout: tls.timeout_scale.apply(IO_TIMEOUT) };
        let limits = PortLimits::for_peers(CONNECTIONS_MAX, tls.timeout_scale);
        tokio::spawn(raftkv_net::serve(duplicates, tls, reporter, limits, Default::default(), stop.clone()));
        Ok(StartupPort { listeners, report, _stop: stop.drop_guard() })
    }

    pub fn set_report(&self, report: Report) {
        self.report.send_replace(report);
    }

    /// Stops serving, and returns the listeners for the transport.
    pub fn into_listeners(self) -> Vec<Listener> {
        self.listeners
    }
}

/// Answers one connection as a member that is loading its data, and records the peer.
pub async fn record_inbound_peer(connection: Connection, inbound_peers: InboundPeers) {
    // No data directory is open, so report the ID 0, which no directory has.
    let (_, report) = watch::channel(Report::Loading { directory_id: 0, boot: 0 });
    Reporter { report, inbound_peers, timeout: IO_TIMEOUT }.serve(connection, CancellationToken::new()).await;
}

#[derive(Clone)]
struct Reporter {
    report: watch::Receiver<Report>,
    inbound_peers: InboundPeers,
    timeout: Duration,
}

impl Reporter {
    fn respond(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        self.inbound_peers.record(request.headers());
        let mut response = Response::new(Full::default());
        insert_versions(response.headers_mut());
        if request.uri().path() == DISCOVERY {
            let report = VersionedReport::from(self.report.borrow().clone());
            *response.body_mut() = serde_json::to_vec(&report).expect("a report is plain data").into();
        } else {
            let code = if matches!(*self.report.borrow(), Report::Empty(_)) { EMPTY } else { LOADING };
            response.headers_mut().insert(REJECTION, HeaderValue::from_static(code));
            *response.body_mut() = "this member is starting\n".into();
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        response
    }
}

impl Protocol for Reporter {
    const PORT: Port = Port::Peer;

    async fn serve(self, connection: Connection, _: CancellationToken) {
        let service = service_fn(|request| std::future::ready(Ok::<_, Infallible>(self.respond(&request))));
        let served = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(connection), service);
        if let Ok(Err(error)) = timeout(self.timeout, served).await {
            tracing::debug!(%error, "a connection from a peer ended");
        }
    }

    async fn reject(self, connection: Connection, why: ConnectionRejection) {
        if why == ConnectionRejection::NeedsTls {
            connection.finish(NEEDS_TLS_RESPONSE).await;
        }
    }
}
