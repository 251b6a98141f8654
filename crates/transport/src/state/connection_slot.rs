//! Holds a spare connection to a peer, which this member uses if it cannot dial the peer's URLs.
//!
//! Each peer has two slots. The module `reverse` fills one with a connection that the peer has
//! dialed, and the module `hints` fills the other with a connection to a hinted address.

use std::task::{Context, Waker};

use raftkv_net::Connection;
use tokio::sync::watch;

/// Holds at most one unused connection.
#[derive(Default)]
pub struct ConnectionSlot {
    connection: watch::Sender<Option<Connection>>,
}

impl ConnectionSlot {
    /// Stores a connection, and closes the previous one.
    pub fn put(&self, connection: Connection) {
        self.connection.send_replace(Some(connection));
    }

    /// Takes the connection. Returns `None` if the slot is empty, or if the peer has closed the
    /// connection.
    pub fn take(&self) -> Option<Connection> {
        let mut connection = self.connection.send_replace(None)?;
        // Poll once, without waiting.
        let is_closed = connection.poll_closed(&mut Context::from_waker(Waker::noop())).is_ready();
        if is_closed { None } else { Some(connection) }
    }

    /// Waits for a connection, and takes it.
    pub async fn next(&self) -> Connection {
        let mut slot = self.connection.subscribe();
        loop {
            drop(slot.wait_for(Option::is_some).await.expect("this value has the sender"));
            if let Some(connection) = self.take() {
                return connection;
            }
        }
    }
}
