//! The state that all requests on one HTTP or gRPC connection share.

use std::io;
use std::sync::Arc;

use raftkv_kv::{Caller, Session};
use raftkv_net::Connection;
use tokio_util::sync::CancellationToken;

use super::Api;
use super::large_responses::ResponsePermits;

pub struct Client {
    pub api: Arc<Api>,
    pub caller: Caller,
    /// Whether the client connected to a loopback address.
    pub is_local: bool,
    pub permits: ResponsePermits,
    /// Ends watches and other streams on shutdown.
    pub stopping: CancellationToken,
}

impl Client {
    pub fn new(
        api: Arc<Api>,
        connection: &Connection,
        protocol: &'static str,
        stopping: CancellationToken,
    ) -> io::Result<Self> {
        let caller = api.caller(protocol, connection.peer_addr()?);
        let is_local = connection.local_addr()?.ip().is_loopback();
        Ok(Client { api, caller, is_local, permits: ResponsePermits::new(), stopping })
    }

    pub fn kv(&self) -> Session<'_> {
        self.api.session(&self.caller)
    }
}
