//! The Redis protocol. It translates between commands and [`kv::Service`](raftkv_kv::Service).
//!
//! ```text
//! connection.rs  reads what a client sends       strings.rs  GET, SET, INCR, …
//! pipeline.rs    runs commands in their order    keys.rs     DEL, EXPIRE, KEYS, …
//! client.rs      HELLO, SELECT, CLIENT, …        scan.rs     SCAN
//! transaction.rs MULTI, EXEC, WATCH              about.rs    INFO, CONFIG, COMMAND
//! commands.rs    the table of all commands       glob.rs     patterns of keys
//! plan.rs        a command as a transaction      resp.rs     the format of commands and answers
//! ```

mod about;
mod client;
mod commands;
mod connection;
#[cfg(any(test, fuzzing))]
#[path = "../../../fuzz/properties/redis.rs"]
pub mod fuzzing;
mod glob;
mod keys;
mod pipeline;
mod plan;
mod resp;
mod scan;
mod strings;
mod transaction;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftkv_net::{Connection, Limits, Protocol};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::scan::Cursors;
use crate::api::budget::Budget;
use crate::metrics::Metrics;
use raftkv_kv::Service;

/// Bytes of large commands and of transactions in memory, over all connections.
const REQUESTS_BYTES_MAX: usize = 256 << 20;

/// Bytes of large answers that clients have not taken yet, over all connections.
const ANSWERS_BYTES_MAX: usize = 512 << 20;

/// The front end for clients of Redis.
#[derive(Debug)]
pub struct Api {
    service: Service,
    metrics: Arc<Metrics>,
    requests: Budget,
    /// One permit for each byte of a large answer.
    answers: Arc<Semaphore>,
    cursors: Cursors,
    /// How many clients have connected.
    clients: AtomicU64,
}

impl Api {
    pub fn new(service: Service, metrics: Arc<Metrics>) -> Self {
        let requests = Budget::new(REQUESTS_BYTES_MAX);
        let answers = Arc::new(Semaphore::new(ANSWERS_BYTES_MAX));
        Api { service, metrics, requests, answers, cursors: Cursors::default(), clients: AtomicU64::new(0) }
    }
}

/// Serves clients until `stop` is cancelled. Returns when the commands in flight have finished.
pub async fn serve(api: Api, listener: TcpListener, limits: Limits, stop: CancellationToken) {
    let open = api.metrics.redis_connections.clone();
    raftkv_net::serve(vec![listener], Port(Arc::new(api)), limits, open, stop).await;
}

#[derive(Clone)]
struct Port(Arc<Api>);

impl Protocol for Port {
    async fn serve(self, connection: Connection, stopping: CancellationToken) {
        let id = self.0.clients.fetch_add(1, Ordering::Relaxed) + 1;
        connection::serve(&self.0, id, connection, stopping).await;
    }

    async fn reject(self, connection: Connection) {
        connection.finish(b"-ERR max number of clients reached\r\n").await;
    }
}
