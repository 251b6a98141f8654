//! The Redis front end. It translates commands into calls on a [`Session`](raftkv_store::Session).
//!
//! ```text
//! connection.rs   reads commands               commands/       the command table, GET, SET, …
//! pipeline.rs     runs them in order           step.rs         a command as a transaction block
//! outbox.rs       buffers their replies        transaction.rs  WATCH and EXEC
//! client.rs       the state of a connection    scan.rs         SCAN
//! resp.rs         the wire format              glob.rs         key patterns
//! database.rs     databases as key prefixes    sentinel.rs     which member is the master
//! errors.rs       error replies                script/         EVAL, RENAME, …
//! inline.rs       quotes in inline commands    subscriptions.rs  Sentinel's channels
//! ```

mod client;
mod commands;
mod connection;
mod database;
mod errors;
mod glob;
mod inline;
mod large_delete;
mod outbox;
mod pipeline;
mod resp;
mod scan;
mod script;
mod sentinel;
mod step;
mod subscriptions;
#[cfg(any(debug_assertions, feature = "testing"))]
pub mod testing;
mod transaction;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftkv_front_end::Api;
use raftkv_net::{Connection, ConnectionRejection, Listener, Port, Protocol, Tls};
use tokio_util::sync::CancellationToken;

use self::client::ClientState;
use self::database::Database;
use self::scan::Cursors;
use self::script::Scripts;
pub use self::sentinel::PROTOCOL;
use self::sentinel::{Endpoint, Sentinel};

/// Serves clients until `stop` is canceled. Returns when the commands in flight have finished.
///
/// Clients reach this port at `advertised`, which is `HOST:PORT`.
pub async fn serve(api: Arc<Api>, listener: Listener, advertised: String, tls: Tls, stop: CancellationToken) {
    if let Ok(address) = listener.local_addr() {
        api.redis_port.get_or_init(|| address.port());
    }
    let limits = api.limits.net.clone();
    let open_connections = api.metrics.redis_connections.clone();

    let own = Endpoint::parse(api.service.id(), &advertised).expect("the address has a host and a port");
    let sentinel = Arc::new(Sentinel::new(own));
    let service = api.service.clone();
    let tracking = sentinel.clone();
    tokio::spawn(stop.clone().run_until_cancelled_owned(async move { tracking.run(&service).await }));

    let scripts = Arc::new(Scripts::new(api.limits.allows_redis_scripts, limits.budget.clone()));
    let cursors = Arc::new(Cursors::new(limits.budget.clone()));
    let port = RedisPort { api, sentinel, scripts, cursors, last_client_id: Arc::default() };
    raftkv_net::serve(vec![listener], tls, port, limits, open_connections, stop).await;
}

/// The state that all Redis connections share.
#[derive(Clone)]
struct RedisPort {
    api: Arc<Api>,
    sentinel: Arc<Sentinel>,
    cursors: Arc<Cursors>,
    scripts: Arc<Scripts>,
    last_client_id: Arc<AtomicU64>,
}

impl Protocol for RedisPort {
    const PORT: Port = Port::Redis;

    async fn serve(self, connection: Connection, stopping: CancellationToken) {
        // This fails if the client has already disconnected.
        let Ok(caller) = self.api.caller("the Redis protocol", &connection) else { return };
        let id = self.last_client_id.fetch_add(1, Ordering::Relaxed) + 1;
        let database = Database::new(self.api.limits.allows_redis_flush);
        let client = ClientState::new(id, caller, database, self.sentinel.clone(), self.api.availability.period());
        connection::serve(&self, client, connection, stopping).await;
    }

    async fn reject(self, connection: Connection, why: ConnectionRejection) {
        let reply = match why {
            ConnectionRejection::TooManyConnections => "-ERR max number of clients reached\r\n",
            ConnectionRejection::NeedsTls => {
                "-UNSUPPORTED this port requires TLS; use redis-cli --tls or a rediss:// URL\r\n"
            }
        };
        connection.finish(reply.as_bytes()).await;
    }
}
