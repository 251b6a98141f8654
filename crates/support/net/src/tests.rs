//! Tests what the kernel holds for the connections of a port.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use prometheus_client::metrics::gauge::Gauge;
use raftkv_memory_budget::Budget;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::yield_now;
use tokio::time::{Instant, advance, pause, resume};
use tokio_util::sync::CancellationToken;

use crate::socket::Socket;
use crate::{Connection, ConnectionRejection, Port, PortLimits, Protocol, Tls, serve};

/// The kernel accepts a response of this size at once, so the protocol finishes.
const SHORT_BYTES: usize = 32 << 10;
const LONG_BYTES: usize = 8 << 20;
const NEVER: Duration = Duration::from_secs(3600);

/// Sends this many bytes and closes the connection. It never reads.
#[derive(Clone)]
struct Respond(usize);

impl Protocol for Respond {
    const PORT: Port = Port::Client;

    async fn serve(self, mut connection: Connection, _: CancellationToken) {
        connection.account().set_user("app");
        if let Err(error) = connection.write_all(&vec![7; self.0]).await {
            assert!(error.kind() == ErrorKind::TimedOut || connection.account().is_evicted(), "{error}");
        }
    }

    async fn reject(self, _: Connection, why: ConnectionRejection) {
        panic!("{why:?}");
    }
}

/// A port with one client, which has not read its response yet.
struct Unread {
    client: TcpStream,
    budget: Arc<Budget>,
    open: Gauge,
    shutdown: CancellationToken,
}

impl Unread {
    async fn new(bytes: usize, budget: Arc<Budget>, write_timeout: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        let client = socket.connect(listener.local_addr().unwrap()).await.unwrap();
        let limits = PortLimits { budget: budget.clone(), write_timeout, ..PortLimits::default() };
        let open = Gauge::default();
        let shutdown = CancellationToken::new();
        tokio::spawn(serve(vec![listener], Tls::default(), Respond(bytes), limits, open.clone(), shutdown.clone()));
        client.readable().await.unwrap();
        Unread { client, budget, open, shutdown }
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !condition() {
            assert!(Instant::now() < deadline, "{} bytes in {} sockets", self.budget.used_bytes(), self.open.get());
            self.budget.enforce(None);
            yield_now().await;
        }
    }

    async fn until_closed(&self) {
        self.until(|| self.open.get() == 0 && self.budget.used_bytes() == 0).await;
    }

    async fn read(&mut self) -> Result<usize, ErrorKind> {
        self.client.read_to_end(&mut Vec::new()).await.map_err(|error| error.kind())
    }
}

#[tokio::test]
async fn unsent_bytes_are_bounded_and_all_delivered() {
    for bytes in [SHORT_BYTES, LONG_BYTES] {
        let mut port = Unread::new(bytes, Budget::unlimited(), NEVER).await;
        port.until(|| port.budget.used_bytes() > SHORT_BYTES / 2).await;
        assert!(port.budget.used_bytes() < 512 << 10, "{}", port.budget.used_bytes());
        assert_eq!(port.read().await, Ok(bytes));
        port.until_closed().await;
    }
}

#[tokio::test]
async fn unread_requests_are_measured() {
    let mut port = Unread::new(SHORT_BYTES, Budget::unlimited(), NEVER).await;
    port.client.write_all(&vec![7; 60 << 10]).await.unwrap();
    port.until(|| port.budget.used_bytes() > (60 << 10) + SHORT_BYTES / 2).await;
}

#[tokio::test]
async fn timeout_and_eviction_discard_unsent_bytes() {
    for bytes in [SHORT_BYTES, LONG_BYTES] {
        for (budget, write_timeout) in [(Budget::unlimited(), Duration::from_millis(50)), (Budget::new(4096), NEVER)] {
            let mut port = Unread::new(bytes, budget, write_timeout).await;
            port.until_closed().await;
            assert_eq!(port.read().await, Err(ErrorKind::ConnectionReset), "{bytes} {write_timeout:?}");
        }
    }
}

#[tokio::test]
async fn shutdown_leaves_the_delivery_to_the_kernel() {
    let mut port = Unread::new(SHORT_BYTES, Budget::unlimited(), NEVER).await;
    port.shutdown.cancel();
    port.until_closed().await;
    assert_eq!(port.read().await, Ok(SHORT_BYTES));
}

/// No task serves the socket here, as in a flood.
#[tokio::test]
async fn client_that_waits_for_the_server_is_not_slow() {
    for (is_upload, is_frozen) in [(true, true), (true, false), (false, true), (false, false)] {
        let budget = Budget::unlimited();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let light = budget.open();
        let heavy = budget.open();
        light.set_user("light");
        heavy.set_user("heavy");
        let _charges = (light.charge_unsent(1 << 20), heavy.charge(8 << 20));
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut socket = Socket::new(listener.accept().await.unwrap().0, NEVER, light.clone());
        let mut chunk = vec![7; LONG_BYTES];
        if !is_upload {
            socket.stream.writable().await.unwrap();
            assert!(socket.write_all(&chunk).now_or_never().is_none());
            while !is_frozen && light.socket_buffers().has_unsent() {
                client.read(&mut chunk).now_or_never().transpose().unwrap();
                yield_now().await;
            }
        } else if !is_frozen {
            client.write_all(b"more").await.unwrap();
            socket.stream.readable().await.unwrap();
        }
        pause();
        advance(Duration::from_secs(2)).await;
        resume();
        budget.enforce(Some(8 << 20));
        assert_eq!((light.is_evicted(), light.socket_buffers().has_unsent()), (is_frozen, false), "{is_upload}");
    }
}

/// Nothing calls [`Budget::enforce`] here.
#[tokio::test]
async fn sockets_that_fill_in_a_burst_are_evicted() {
    for (request_bytes, response_bytes) in [(SHORT_BYTES, 1), (0, SHORT_BYTES)] {
        let budget = Budget::new(128 << 10);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut clients = Vec::new();
        for _ in 0..30 {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_recv_buffer_size(4096).unwrap();
            let mut client = socket.connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(&vec![7; request_bytes]).await.unwrap();
            clients.push(client);
        }
        let limits = PortLimits { budget: budget.clone(), ..PortLimits::default() };
        let open = Gauge::default();
        let shutdown = CancellationToken::new();
        tokio::spawn(serve(vec![listener], Tls::default(), Respond(response_bytes), limits, open, shutdown));
        for client in &clients {
            client.readable().await.unwrap();
        }
        assert!(budget.evictions() >= 10, "{} evictions for {request_bytes}", budget.evictions());
    }
}
