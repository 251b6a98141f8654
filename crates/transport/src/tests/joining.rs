//! Tests of discovery, of the startup port and of join requests.

use std::sync::LazyLock;

use raftkv_channels::{ChangeFailure, ClusterChange, Conflict, JoinRequest, JoinerDirectory};
use raftkv_cluster::discovery::{ClusterView, DiscoveryError, EmptyDirectory, Report};

use super::*;

impl Node {
    /// Responds to the next request for the node's view. `None` drops the request.
    async fn describe(&mut self, view: Option<ClusterView>) {
        let wanted = |event| if let PeerEvent::Describe { reply } = event { Some(reply) } else { None };
        let reply = self.event("a request for its view", wanted).await;
        if let Some(view) = view {
            reply.send(view).unwrap();
        }
    }
}

const LOADING: Report = Report::Loading { directory_id: 7, boot: 1 };

static PLAIN: LazyLock<Tls> = LazyLock::new(Tls::default);

fn empty(directory_id: u64) -> Report {
    Report::Empty(EmptyDirectory { directory_id, ..EmptyDirectory::default() })
}

fn startup_port(report: Report, inbound_peers: InboundPeers) -> (StartupPort, PeerUrl) {
    let (listener, url) = listen();
    (StartupPort::serve(vec![listener], PLAIN.clone(), report, inbound_peers).unwrap(), url)
}

fn join_request(directory_id: u64, urls: Vec<PeerUrl>) -> JoinRequest {
    JoinRequest { urls, directory: Some(JoinerDirectory { directory_id, command_format: 1 }), ..JoinRequest::default() }
}

#[tokio::test]
async fn port_reports_each_stage_of_startup() {
    let (port, url) = startup_port(LOADING, InboundPeers::default());
    assert_eq!(discover(&PLAIN, &url).await, Ok(LOADING));
    port.set_report(empty(7));
    assert_eq!(discover(&PLAIN, &url).await, Ok(empty(7)));
    let mut one = Node::start(1, 1, port.into_listeners().remove(0), &url, Vec::new());
    let view = ClusterView { id: MemberId(1), directories: [(MemberId(1), u64::MAX)].into(), ..ClusterView::default() };
    let (report, ()) = tokio::join!(discover(&PLAIN, &url), one.describe(Some(view.clone())));
    assert_eq!(report, Ok(Report::Member(view)));
    assert!(one.transport.status().is_empty(), "the sender does not become a peer");
    assert!(one.checked_peers.lock().unwrap().is_empty());
}

/// A process that accepts the connection may have data, and must block a bootstrap.
#[tokio::test]
async fn only_failed_connection_counts_as_unreachable() {
    assert!(matches!(discover(&PLAIN, &dead_url()).await, Err(DiscoveryError::Unreachable(_))));
    let mut one = Node::alone(1);
    let url = one.url.clone();
    let oversized = ClusterView { voters: vec![MemberId(u64::MAX); 1 << 16], ..ClusterView::default() };
    for view in [None, Some(oversized)] {
        let error = tokio::join!(discover(&PLAIN, &url), one.describe(view)).0.unwrap_err();
        assert!(matches!(&error, DiscoveryError::Unusable(text) if text.contains(&url.to_string())), "{error:?}");
    }
    let (listener, url) = listen();
    for response in ["", "HTTP/1.1 200 OK\r\n\r\n<html>", "HTTP/1.1 403 Forbidden\r\n\r\n\"loading\""] {
        let (report, ()) = tokio::join!(discover(&PLAIN, &url), async {
            let (mut stream, _) = listener.accept().await.unwrap();
            read_head(&mut stream).await;
            stream.write_all(response.as_bytes()).await.unwrap();
        });
        assert!(matches!(report, Err(DiscoveryError::Unusable(_))), "{response}: {report:?}");
    }
}

#[tokio::test]
async fn startup_port_records_peers_with_a_cluster() {
    let inbound_peers = InboundPeers::default();
    let (_port, url) = startup_port(empty(7), inbound_peers.clone());
    let peer = identity(2, &dead_url());
    let connect = || call(&url, peer.request(Method::GET, STREAM, MemberId(1), Bytes::new()));
    assert_eq!(connect().await.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(inbound_peers.take().is_empty(), "the peer is still bootstrapping");
    peer.set_cluster_id(ClusterId::new(9).unwrap());
    assert_eq!(connect().await.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(inbound_peers.take(), BTreeSet::from([dead_url()]));
    discover(&PLAIN, &url).await.unwrap();
    assert!(inbound_peers.take().is_empty(), "discovery is anonymous");
    invite(&PLAIN, &url, &ClusterView { cluster_id: ClusterId::new(9), urls: vec![dead_url()], ..Default::default() })
        .await;
    assert_eq!(inbound_peers.take(), BTreeSet::from([dead_url()]));
}

#[tokio::test]
async fn joiner_that_responds_gets_an_id() {
    let mut one = Node::alone(1);
    let (_port, own) = startup_port(empty(7), InboundPeers::default());
    let (url, request) = (one.url.clone(), join_request(7, vec![dead_url(), own]));
    let (response, ()) = tokio::join!(join(&PLAIN, &url, &request), async {
        one.describe(Some(ClusterView::default())).await;
        let wanted = |event| match event {
            PeerEvent::Join { change: ClusterChange::Join(found), reply } if found == request => Some(reply),
            _ => None,
        };
        one.event("the join request", wanted).await.send(Ok(MemberId(4))).unwrap();
    });
    assert_eq!(response, Ok(Ok(MemberId(4))));
}

/// Without this check, a joiner with a mistyped URL could replace a member that is only down.
#[tokio::test]
async fn joiner_must_respond_at_the_claimed_address() {
    let mut one = Node::alone(1);
    let (_port, own) = startup_port(empty(7), InboundPeers::default());
    let (_other_port, loading) = startup_port(LOADING, InboundPeers::default());
    let (url, view) = (one.url.clone(), ClusterView { members: vec![member(2, &dead_url())], ..Default::default() });
    for (request, reason) in [
        (join_request(7, vec![]), "no URL"),
        (join_request(7, vec![own.clone(), dead_url()]), "connect to"),
        (join_request(7, vec![loading]), "another process"),
        (join_request(8, vec![own.clone()]), "another process"),
        (JoinRequest { directory: None, ..join_request(7, vec![own]) }, "another process"),
    ] {
        match tokio::join!(join(&PLAIN, &url, &request), one.describe(Some(view.clone()))).0 {
            Ok(Err(ChangeFailure::Conflict(Conflict::JoinerUnreachable(why)))) if why.contains(reason) => {}
            other => panic!("{request:?}: {other:?}"),
        }
    }
    assert!(one.has_no_event(), "the node receives no join request");
}

#[tokio::test]
async fn join_with_invalid_version_or_body_fails() {
    let mut one = Node::alone(1);
    for (version, status, code) in [("7", 412, "version"), ("9", 412, "version"), ("8", 400, "malformed")] {
        let request = Request::post(JOIN).header("host", "raft").header("x-raft-version", version);
        let response = call(&one.url, request.body(Full::default()).unwrap()).await;
        assert_eq!((response.status().as_u16(), rejection(response.headers())), (status, code), "{version}");
    }
    assert!(one.has_no_event(), "the node receives no event");
}
