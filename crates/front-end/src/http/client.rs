//! The state that all requests on one HTTP or gRPC connection share.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raftkv_memory_budget::Account;
use raftkv_net::Connection;
use raftkv_store::{self as store, Caller, LastPassword, Requirement};
use tokio_util::sync::CancellationToken;

use super::credentials::Authorization;
use super::options::Options;
use crate::Api;

/// The server's view of one client connection.
pub struct ConnectedClient {
    pub api: Arc<Api>,
    pub options: Arc<Options>,
    /// The client as its certificate identifies it. A request may name another user.
    pub caller: Caller,
    /// The last password that was verified, so that Basic authentication need not hash it for each
    /// request.
    pub last_password: LastPassword,
    /// Whether the client connected to a loopback address.
    pub is_local: bool,
    pub is_http2: bool,
    pub is_tls: bool,
    /// Whether the port was at its connection limit when the client connected. The connection then
    /// serves only administrative requests.
    pub is_over_limit: bool,
    /// Ends waiting calls and streams: on shutdown, or when an HTTP/1 client has left.
    pub closing: CancellationToken,
    /// Whether the current HTTP/1 request may wait indefinitely.
    pub is_waiting: AtomicBool,
}

impl ConnectedClient {
    pub fn new(
        api: Arc<Api>,
        options: Arc<Options>,
        connection: &Connection,
        stopping: CancellationToken,
    ) -> io::Result<Self> {
        let caller = api.caller("HTTP/1", connection)?;
        let is_local = connection.local_addr()?.ip().is_loopback();
        Ok(ConnectedClient {
            api,
            options,
            caller,
            last_password: LastPassword::default(),
            is_local,
            is_http2: false,
            is_tls: connection.is_tls(),
            is_over_limit: false,
            closing: stopping,
            is_waiting: AtomicBool::new(false),
        })
    }

    /// Returns this client after it has turned out to speak HTTP/2.
    pub fn over_http2(self) -> Self {
        ConnectedClient { caller: Caller { protocol: "HTTP/2", ..self.caller }, is_http2: true, ..self }
    }

    /// Returns the caller of one request. A proxy may send the requests of several users on one
    /// connection.
    pub async fn identify(&self, authorization: Option<Authorization>) -> Result<Cow<'_, Caller>, store::Error> {
        let Some(authorization) = authorization else { return Ok(Cow::Borrowed(&self.caller)) };
        let credentials = authorization.credentials(&self.last_password);
        // Boxed, so that requests without credentials have a small future.
        Box::pin(self.api.session(&self.caller).log_in(credentials)).await.map(Cow::Owned)
    }

    /// Returns the caller of a request, or an error if the caller does not meet `need`. Call this
    /// before reading the body.
    pub async fn authorize(
        &self,
        authorization: Option<Authorization>,
        need: Requirement<'_>,
    ) -> Result<Cow<'_, Caller>, store::Error> {
        let caller = self.identify(authorization).await?;
        self.api.session(&caller).authorize(need).await?;
        Ok(caller)
    }

    pub fn account(&self) -> &Account {
        &self.caller.account
    }

    /// Runs an operation that may wait indefinitely. Returns `None` if the server stops or the
    /// client leaves. The request body must have been read to its end.
    ///
    /// HTTP/1 cannot tell a client that has left from a client that only closed its sending side.
    /// During this wait, both count as gone. At all other times, a half-closed client still gets
    /// its response.
    pub async fn wait<T>(&self, operation: impl Future<Output = T>) -> Option<T> {
        self.is_waiting.store(true, Ordering::Relaxed);
        self.closing.run_until_cancelled(operation).await
    }
}
