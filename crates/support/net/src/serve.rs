//! The accept loop for all protocols, with a connection limit and graceful shutdown.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use raftkv_base::{LogThrottle, PROCESS_PAUSE_MAX};
use tokio::net::TcpStream;
use tokio::task::{JoinError, JoinSet, yield_now};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use super::acceptor::Acceptor;
use super::limits::PortLimits;
use super::listener::Listener;
use super::open_connections::OpenConnections;
use super::own_addresses::follow;
use super::pause::{HEARTBEAT_INTERVAL, Heartbeat};
use super::protocol::{ConnectionRejection, Protocol};
use super::socket::Socket;
use super::tls::Tls;

/// How many connections over the limit can stay open to receive their rejection. Beyond that, a new
/// connection replaces one from the address that has the most of them. So a flood from one address
/// cannot lock out a health probe.
const REJECTIONS_MAX: usize = 64;

/// The delay after a failed accept, usually because file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections until `shutdown`. Then closes the listeners, lets requests in flight finish,
/// and returns when the last connection has ended. Dropping the future ends all connections
/// immediately. The gauge `open` counts the connections.
///
/// If the process was paused for more than [`PROCESS_PAUSE_MAX`], the loop closes all connections
/// without reading their requests.
pub async fn serve<P: Protocol>(
    listeners: Vec<impl Into<Listener>>,
    tls: Tls,
    protocol: P,
    limits: PortLimits,
    open: Gauge,
    shutdown: CancellationToken,
) {
    let mut listeners: Vec<Listener> = listeners.into_iter().map(Into::into).collect();
    let acceptor = Arc::new(Acceptor::new(tls, limits.clone()));
    let mut connections = Connections {
        protocol,
        acceptor,
        limits,
        shutdown: shutdown.clone(),
        heartbeat: Heartbeat::start(),
        tasks: JoinSet::new(),
        served: OpenConnections::default(),
        rejected: OpenConnections::default(),
    };
    let mut beats = interval(HEARTBEAT_INTERVAL);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let bind_throttle = LogThrottle::default();
    // False while accepts fail, so that a series of failures is logged only once.
    let mut accepting = true;
    loop {
        open.set(connections.tasks.len() as i64);
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            _ = beats.tick() => {
                connections.beat(&listeners);
                follow(&mut listeners, &bind_throttle);
                continue;
            }
            Some(ended) = connections.tasks.join_next() => {
                connections.remove(ended);
                continue;
            }
            accepted = accept(&listeners) => accepted,
        };
        // Rotate, so that a busy listener cannot starve the others.
        listeners.rotate_left(1);
        match accepted {
            Ok((stream, from, is_exempt)) => {
                if !accepting {
                    info!("accepting connections again");
                    accepting = true;
                }
                let was_full = connections.is_full();
                connections.add(stream, from, is_exempt);
                if was_full {
                    // A closed connection frees its file descriptor only when its task runs.
                    yield_now().await;
                }
            }
            // The client disconnected before it was accepted.
            Err(error) if is_client_error(&error) => {}
            Err(error) => {
                if accepting {
                    warn!(%error, "cannot accept connections; retrying");
                    accepting = false;
                }
                shutdown.run_until_cancelled(sleep(ACCEPT_PAUSE)).await;
            }
        }
    }
    drop(listeners);
    while !connections.tasks.is_empty() {
        tokio::select! {
            biased;
            _ = beats.tick() => connections.beat(&[]),
            Some(ended) = connections.tasks.join_next() => connections.remove(ended),
        }
        open.set(connections.tasks.len() as i64);
    }
}

/// The connections of one port. Each has its own task.
struct Connections<P> {
    protocol: P,
    acceptor: Arc<Acceptor>,
    limits: PortLimits,
    shutdown: CancellationToken,
    heartbeat: Heartbeat,
    /// The tasks of served and of rejected connections.
    /// Each task returns the ID of its connection's account.
    tasks: JoinSet<u64>,
    /// The connections that are being served, as opposed to rejected.
    served: OpenConnections,
    rejected: OpenConnections,
}

impl<P: Protocol> Connections<P> {
    fn is_full(&self) -> bool {
        self.tasks.len() >= self.limits.connections_max
    }

    /// Records the heartbeat. After a long pause, closes every connection that may hold a request
    /// sent during the pause, including connections that have not been accepted yet.
    fn beat(&mut self, listeners: &[Listener]) {
        if self.heartbeat.beat() {
            return;
        }
        // Start the new heartbeat first, so that it also detects another pause during the following
        // steps.
        let next = Heartbeat::start();
        self.served.evict_all();
        self.rejected.evict_all();
        match listeners.iter().try_for_each(Listener::close_queued) {
            Ok(()) => {
                warn!(
                    "closed all connections to the {} port, because this process was paused for more than {} s; \
                     their clients may have retried their writes elsewhere",
                    P::PORT.name(),
                    PROCESS_PAUSE_MAX.as_secs()
                );
                self.heartbeat = next;
            }
            Err(error) => warn!(%error, "cannot close the waiting connections after a pause; retrying"),
        }
    }

    /// Serves a new connection. If the port is full, evicts another connection to make room. If no
    /// connection can be evicted, rejects the new connection.
    fn add(&mut self, stream: TcpStream, from: SocketAddr, is_exempt: bool) {
        let mut is_served = true;
        if self.is_full() {
            self.limits.rejections.inc();
            is_served = self.served.evict_one();
        }
        let account = self.limits.budget.open();
        account.set_address(from);
        if is_served {
            self.served.insert(account.clone());
        } else if self.tasks.len() >= self.limits.connections_max + 2 * REJECTIONS_MAX {
            // The replaced connections have not freed their file descriptors yet. Dropping the
            // stream closes it without a response.
            return;
        } else {
            if self.rejected.count() >= REJECTIONS_MAX {
                self.rejected.evict_oldest_of_heaviest_address();
            }
            self.rejected.insert(account.clone());
        }

        // Count the socket now, because its receive buffer fills even before its task runs.
        let mut socket = Socket::new(stream, self.limits.write_timeout, account);
        socket.heartbeat = Some(self.heartbeat.clone());
        self.limits.budget.record_unmeasured(socket.account.socket_buffers().sizes().receive_bytes);
        self.spawn(socket, is_exempt, is_served);
    }

    /// Starts the task that performs the handshake, runs the protocol, and drains the send buffer.
    fn spawn(&mut self, socket: Socket, is_exempt: bool, is_served: bool) {
        let account = socket.account.clone();
        let acceptor = self.acceptor.clone();
        let protocol = self.protocol.clone();
        let stopping = self.shutdown.child_token();
        let shutdown = self.shutdown.clone();
        self.tasks.spawn(async move {
            let run = pin!(async {
                // A full port does not serve HTTP/2, so a client that offers both gets HTTP/1.1.
                let prefers_http1 = !is_served || protocol.prefers_http1();
                let accepted = acceptor.accept(socket, is_exempt, prefers_http1, &protocol, &stopping).await;
                let Some((connection, _counted)) = accepted else { return };
                let _tls = account.charge(connection.tls_bytes());
                if is_served {
                    protocol.serve(connection, stopping).await;
                } else {
                    // Boxed, so that this rare branch does not enlarge every connection's future.
                    Box::pin(protocol.reject(connection, ConnectionRejection::TooManyConnections)).await;
                }
            });
            account.until_evicted(run).await;

            // Unsent bytes count toward the budget until the client has received them. A shutdown
            // does not wait for that, and leaves the delivery to the kernel.
            let deliver = pin!(account.socket_buffers().deliver(|bytes| account.record_transfer(bytes)));
            shutdown.run_until_cancelled(account.until_evicted(deliver)).await;
            account.id()
        });
    }

    fn remove(&mut self, ended: Result<u64, JoinError>) {
        match ended {
            Ok(id) => {
                self.served.remove(id);
                self.rejected.remove(id);
            }
            Err(error) => {
                error!(
                    %error,
                    "internal error while serving a connection; the connection was closed. Please report this bug"
                )
            }
        }
    }
}

/// Returns a connection from whichever listener has one, the client's address, and whether the
/// listener is exempt from TLS.
async fn accept(listeners: &[Listener]) -> io::Result<(TcpStream, SocketAddr, bool)> {
    poll_fn(|cx| {
        for listener in listeners {
            if let Poll::Ready(accepted) = listener.poll_accept(cx) {
                return Poll::Ready(accepted.map(|(stream, from)| (stream, from, listener.is_exempt)));
            }
        }
        Poll::Pending
    })
    .await
}

fn is_client_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::pin::Pin;
    use tokio::net::TcpListener;

    use raftkv_tls::{ClientConfig, ClientSettings, Keyring, Port, Secret, SecretSource, TlsSources};
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
    use tokio::sync::watch;

    use super::*;
    use crate::connection::{Connection, Plain, Secured, dial};
    use crate::encrypted::Encrypted;

    async fn connect_tls(address: SocketAddr, host: &str, config: Arc<ClientConfig>) -> io::Result<Connection> {
        let name = raftkv_tls::server_name(host).map_err(io::Error::other)?;
        Ok(Connection::dialed(Secured(Encrypted::connect(dial(address, None).await?, name, config).await?)))
    }

    /// Authenticates a client that sends `t`, and echoes each byte.
    #[derive(Clone)]
    struct Echo;

    impl Protocol for Echo {
        const PORT: Port = Port::Client;

        async fn serve(self, mut connection: Connection, _: CancellationToken) {
            assert_eq!((connection.is_tls(), connection.client_name()), (true, Some("root")));
            while let Ok(byte) = connection.read_u8().await {
                if byte == b't' {
                    connection.account().set_user("");
                }
                connection.write_u8(byte).await.unwrap();
            }
        }

        async fn reject(self, connection: Connection, _: ConnectionRejection) {
            connection.finish(b"!").await;
        }
    }

    async fn echo(connection: &mut Connection, byte: u8) -> Option<u8> {
        connection.write_u8(byte).await.ok()?;
        connection.read_u8().await.ok()
    }

    /// Counts the requests that it executes, and echoes them. Each byte is a request.
    #[derive(Clone, Default)]
    struct Counting(Gauge);

    impl Protocol for Counting {
        const PORT: Port = Port::Client;

        async fn serve(self, mut connection: Connection, _: CancellationToken) {
            while let Ok(byte) = connection.read_u8().await {
                self.0.inc();
                connection.write_u8(byte).await.unwrap();
            }
        }

        async fn reject(self, _: Connection, _: ConnectionRejection) {}
    }

    /// The test shares the server's thread, so the server is paused until the test awaits.
    #[tokio::test]
    async fn only_a_long_pause_discards_waiting_requests() {
        for (seconds, is_served) in [(8, true), (11, false)] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let (address, protocol) = (listener.local_addr().unwrap(), Counting::default());
            let (limits, stop) = (PortLimits::default(), CancellationToken::new());
            tokio::spawn(serve(vec![listener], Tls::default(), protocol.clone(), limits, Gauge::default(), stop));
            let connect = async || Connection::dialed(Plain(dial(address, None).await.unwrap()));
            let (mut accepted, mut idle) = (connect().await, connect().await);
            assert_eq!([echo(&mut accepted, 1).await, echo(&mut idle, 1).await], [Some(1); 2]);

            accepted.write_u8(2).await.unwrap();
            let mut queued = std::net::TcpStream::connect(address).unwrap();
            io::Write::write_all(&mut queued, &[3]).unwrap();
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(seconds)).await;
            tokio::time::resume();

            queued.set_nonblocking(true).unwrap();
            assert_eq!(accepted.read_u8().await.is_ok(), is_served);
            assert_eq!(TcpStream::from_std(queued).unwrap().read_u8().await.is_ok(), is_served);
            if !is_served {
                assert!(idle.read_u8().await.is_err(), "an idle client learns of it before its next request");
            }
            assert_eq!(echo(&mut connect().await, 4).await, Some(4));
            assert_eq!(protocol.0.get(), if is_served { 5 } else { 3 });
        }
    }

    #[tokio::test]
    async fn read_after_a_long_pause_returns_no_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        client.write_all(b"old write").await.unwrap();
        stream.readable().await.unwrap();
        let limits = PortLimits::default();
        let mut socket = Socket::new(stream, limits.write_timeout, limits.budget.open());
        socket.heartbeat = Some(Heartbeat::start());
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(31)).await;

        let mut bytes = [0; 16];
        let mut buffer = ReadBuf::new(&mut bytes);
        poll_fn(|cx| Pin::new(&mut socket).poll_read(cx, &mut buffer)).await.unwrap_err();
        assert_eq!(buffer.filled(), b"");
    }

    /// A request is still in flight 40 s after the shutdown has begun.
    #[tokio::test]
    async fn long_shutdown_does_not_count_as_a_pause() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (limits, stop) = (PortLimits::default(), CancellationToken::new());
        tokio::spawn(serve(
            vec![listener],
            Tls::default(),
            Counting::default(),
            limits,
            Gauge::default(),
            stop.clone(),
        ));
        let mut client = Connection::dialed(Plain(dial(address, None).await.unwrap()));
        assert_eq!(echo(&mut client, 1).await, Some(1));

        stop.cancel();
        tokio::time::pause();
        sleep(Duration::from_secs(40)).await;
        tokio::time::resume();
        assert_eq!(echo(&mut client, 2).await, Some(2));
    }

    #[tokio::test]
    async fn full_port_closes_its_oldest_unauthenticated() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let secret = Secret::generate().unwrap();
        let source = SecretSource::File(file.path().into());
        std::fs::write(&file, secret.to_string()).unwrap();
        let keyring =
            Keyring::load(TlsSources { secret: Some(source), ..TlsSources::default() }, Arc::default()).unwrap();
        let credentials = keyring.credentials(&BTreeSet::from(["kv".to_owned()])).unwrap();
        let tls = Tls { credentials: watch::channel(Arc::new(credentials)).1, ..Tls::default() };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let limits = PortLimits { connections_max: 3, ..PortLimits::default() };
        tokio::spawn(serve(vec![listener], tls, Echo, limits, Gauge::default(), CancellationToken::new()));

        let config = Arc::new(ClientSettings { secrets: Some(secret.into()), ..Default::default() }.config().unwrap());
        let mut clients = Vec::new();
        for byte in *b"tsst" {
            let mut client = connect_tls(address, "kv", config.clone()).await.unwrap();
            assert_eq!(echo(&mut client, byte).await, Some(byte));
            clients.push(client);
        }
        for (client, expected) in clients.iter_mut().zip([Some(b't'), None, Some(b't'), Some(b't')]) {
            assert_eq!(echo(client, b't').await, expected);
        }
        let mut late = connect_tls(address, "kv", config).await.unwrap();
        assert_eq!(echo(&mut late, b't').await, Some(b'!'), "all others are authenticated");
    }
}
