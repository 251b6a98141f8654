//! The state that all requests on one HTTP or gRPC connection share.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raftkv_kv::{Account, Caller, Session};
use raftkv_net::Connection;
use tokio_util::sync::CancellationToken;

use super::Api;

#[derive(Debug)]
pub struct Client {
    pub api: Arc<Api>,
    pub caller: Caller,
    /// Whether the client connected to a loopback address.
    pub is_local: bool,
    pub is_http2: bool,
    pub is_tls: bool,
    /// Ends waiting calls and streams: on shutdown, or when an HTTP/1 client has left.
    pub closing: CancellationToken,
    /// Whether the current HTTP/1 request may wait indefinitely.
    pub is_waiting: AtomicBool,
}

impl Client {
    pub fn new(api: Arc<Api>, connection: &Connection, stopping: CancellationToken) -> io::Result<Self> {
        let caller = api.caller("HTTP/1", connection.peer_addr()?);
        let is_local = connection.local_addr()?.ip().is_loopback();
        Ok(Client {
            api,
            caller,
            is_local,
            is_http2: false,
            is_tls: connection.is_tls(),
            closing: stopping,
            is_waiting: AtomicBool::new(false),
        })
    }

    /// Returns this client after it has turned out to speak HTTP/2.
    pub fn over_http2(self) -> Self {
        Client { caller: Caller { protocol: "HTTP/2", ..self.caller }, is_http2: true, ..self }
    }

    pub fn kv(&self) -> Session<'_> {
        self.api.session(&self.caller)
    }

    pub fn account(&self) -> &Account {
        &self.caller.account
    }

    /// Runs an operation that may wait indefinitely. Returns `None` if the server stops or the client
    /// leaves. The request body must have been read to its end.
    ///
    /// HTTP/1 cannot tell a client that has left from one that only closed its sending side. Other
    /// requests of such a client still get their response.
    pub async fn wait<T>(&self, operation: impl Future<Output = T>) -> Option<T> {
        self.is_waiting.store(true, Ordering::Relaxed);
        self.closing.run_until_cancelled(operation).await
    }
}
