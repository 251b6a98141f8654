//! Graceful shutdown: requests in flight finish, and idle connections do not delay it.

use raftkv_cluster::MemberId;

use super::*;

#[tokio::test]
async fn stopping_server_finishes_requests_in_flight() {
    let mut server = Server::start().await;
    let mut idle = server.client().await;
    assert_eq!(idle.ask(put("k", "1")).await.status, 204);
    let mut fresh = server.client().await;
    server.mode.send_replace(Mode::Hold);
    let mut busy = server.client().await;
    busy.send(put("k", "2")).await;
    server.holds(1).await;
    server.shutdown.cancel();
    idle.closed().await;
    fresh.closed().await;
    assert!(TcpStream::connect(server.address).await.is_err(), "the listener is closed");
    assert!(!server.served.is_finished());
    server.mode.send_replace(Mode::Apply);
    let response = busy.receive().await;
    assert_eq!((response.status, response.closes()), (204, true));
    busy.closed().await;
    timeout(TIMEOUT, server.served).await.unwrap().unwrap();
    assert_eq!(server.metrics.client_connections.get(), 0);
}

#[tokio::test]
async fn shutdown_completes_long_poll() {
    let mut server = Server::start().await;
    let mut watcher = server.client().await;
    server.mode.send_replace(Mode::Hold);
    watcher.send(request("GET", "/v1/watch?key=k&wait=60s")).await;
    server.holds(1).await;
    server.mode.send_replace(Mode::Apply);
    assert_eq!(server.ask(put("a", "1")).await.status, 204, "the watcher waits by now");
    server.shutdown.cancel();
    let response = watcher.receive().await;
    assert_eq!((response.status, response.text().contains("\"events\":[]")), (200, true));
    timeout(TIMEOUT, server.served).await.unwrap().unwrap();
}

#[tokio::test]
async fn dropped_server_closes_connections() {
    let mut server = Server::start().await;
    server.mode.send_replace(Mode::Hold);
    let mut busy = server.client().await;
    busy.send(put("k", "2")).await;
    server.holds(1).await;
    server.served.abort();
    assert!(server.served.await.unwrap_err().is_cancelled());
    busy.closed().await;
}

#[tokio::test]
async fn all_listeners_serve_requests() {
    let server = Server::start().await;
    assert_eq!(server.ask(put("k", "v")).await.status, 204);
    let metrics = Arc::new(Metrics::default());
    let applier = Applier::new(raftkv_store::Store::from(State::bootstrapped(1)));
    let (proposals, _proposed) = mpsc::channel(1);
    let (_, leads) = watch::channel(Leadership::default());
    let service = Service::new(MemberId(1), Handle::new(proposals, leads, applier.view(), Vec::new()), 1);
    let api = Api::new(service, Availability::always(), metrics, Limits::default());
    let mut listeners = Vec::new();
    for _ in 0..3 {
        listeners.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let addresses: Vec<_> = listeners.iter().map(|listener| listener.local_addr().unwrap()).collect();
    let shutdown = CancellationToken::new();
    let served = tokio::spawn(port::serve(api, Options::default(), listeners, Default::default(), shutdown.clone()));
    for address in addresses {
        let mut client = Client { stream: TcpStream::connect(address).await.unwrap(), read: Vec::new() };
        assert_eq!(client.ask(get("livez")).await.status, 200);
    }
    shutdown.cancel();
    timeout(TIMEOUT, served).await.unwrap().unwrap();
}
