//! The spare connection that a peer has opened for this member's requests. `reverse` explains it.

use std::task::{Context, Waker};

use parking_lot::Mutex;
use raftkv_net::Connection;
use tokio::sync::Notify;

/// Holds at most one unused connection.
#[derive(Default)]
pub struct Spare {
    connection: Mutex<Option<Connection>>,
    arrived: Notify,
}

impl Spare {
    /// Stores a connection, and closes the previous one.
    pub fn put(&self, connection: Connection) {
        *self.connection.lock() = Some(connection);
        self.arrived.notify_one();
    }

    /// Takes the connection, unless the peer has closed it. The peer then opens the next one.
    pub fn take(&self) -> Option<Connection> {
        let mut connection = self.connection.lock().take()?;
        connection.poll_closed(&mut Context::from_waker(Waker::noop())).is_pending().then_some(connection)
    }

    /// Waits for a connection, and takes it.
    pub async fn next(&self) -> Connection {
        loop {
            match self.take() {
                Some(connection) => return connection,
                None => self.arrived.notified().await,
            }
        }
    }
}
