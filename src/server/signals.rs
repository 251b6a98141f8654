//! The signals that shut the server down or reload its certificates.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives SIGHUP, which then no longer ends the process.
pub fn hangup() -> io::Result<Signal> {
    signal(SignalKind::hangup())
}

/// Receives SIGTERM and SIGINT.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub fn listen() -> io::Result<Self> {
        Ok(Signals { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal and returns its number.
    pub async fn next(&mut self) -> i32 {
        let kind = tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        };
        kind.as_raw_value()
    }
}
