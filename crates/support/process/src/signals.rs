//! The signals that end a program.

use std::io;

use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGTERM, SIGINT, and any signals that are added.
pub struct Signals(Vec<(SignalKind, Signal)>);

impl Signals {
    pub fn listen() -> io::Result<Self> {
        Signals(Vec::new()).and(SignalKind::terminate())?.and(SignalKind::interrupt())
    }

    /// Also receives the signal `kind`.
    pub fn and(mut self, kind: SignalKind) -> io::Result<Self> {
        self.0.push((kind, signal(kind)?));
        Ok(self)
    }

    /// Waits for the next signal and returns its number.
    pub async fn next(&mut self) -> i32 {
        let receives = self.0.iter_mut().map(|(_, signal)| Box::pin(signal.recv()));
        let (_, index, _) = select_all(receives).await;
        let (kind, _) = self.0[index];
        kind.as_raw_value()
    }
}
