//! An HTTP/1.1 connection under load. It sends requests when they are due, at most `pipeline` of
//! them ahead of their responses. Responses arrive in the order of the requests.
//!
//! The load generator often shares its machine with the servers. To use little CPU time, it reuses
//! its buffers and copies requests from templates.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Sleep, sleep_until};

use super::context::{ConnectionContext, RECONNECT_BACKOFF};
use super::response::Response;
use super::server::Stream;
use super::source::{Next, Operation, Source};
use super::stats::RequestError;

const READ_BYTES_MIN: usize = 16 << 10;
/// No further request is added to the output while the server has this much left to read.
const UNWRITTEN_BYTES_MAX: usize = 1 << 20;

/// Sends the operations of `source`. Reconnects when the connection breaks.
pub async fn run(context: ConnectionContext, mut source: Source, stream: Stream) {
    let mut connected = Ok(stream);
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let outcome = match connected {
            Ok(stream) => {
                backoff.reset();
                Connection::new(&context, &mut source, stream).run().await
            }
            Err(failure) => Err(failure),
        };
        let Err(failure) = outcome else { return };
        if !context.should_reconnect(&mut source, failure) {
            return;
        }
        tokio::time::sleep(backoff.next_delay()).await;
        connected = context.connect().await;
    }
}

struct Connection<'a> {
    context: &'a ConnectionContext,
    source: &'a mut Source,
    stream: Stream,
    /// Operations without a response, and when each was sent.
    in_flight: VecDeque<(Operation, Instant)>,
    output: Vec<u8>,
    /// How much of `output` has been written to the stream.
    written: usize,
    input: BytesMut,
}

/// Why a connection adds no further request for now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pause {
    /// The next request is due at this instant.
    Until(Instant),
    /// The pipeline or the output is full.
    Full,
    /// The source has no more operations.
    Done,
}

impl<'a> Connection<'a> {
    fn new(context: &'a ConnectionContext, source: &'a mut Source, stream: Stream) -> Self {
        let in_flight = VecDeque::with_capacity(context.settings.pipeline);
        let input = BytesMut::with_capacity(READ_BYTES_MIN);
        Connection { context, source, stream, in_flight, output: Vec::new(), written: 0, input }
    }

    /// Returns when the source is done and has all its responses. If the connection breaks first,
    /// the operations in flight fail.
    async fn run(mut self) -> Result<(), RequestError> {
        let outcome = self.send_and_receive().await;
        if let Err(failure) = outcome {
            let now = Instant::now();
            for (operation, sent) in self.in_flight.drain(..) {
                self.context.record(self.source, operation, sent, now, Err(failure));
            }
        }
        outcome
    }

    async fn send_and_receive(&mut self) -> Result<(), RequestError> {
        let mut timeout = pin!(sleep_until((Instant::now() + self.context.settings.timeout).into()));
        loop {
            let now = Instant::now();
            let pause = self.add_due_requests(now);
            if pause == Pause::Done && self.in_flight.is_empty() {
                return Ok(());
            }
            if now >= self.context.deadline(self.source) {
                return Err(RequestError::TimedOut);
            }
            let timer = &self.context.timer;
            let due = async {
                match pause {
                    Pause::Until(instant) => timer.sleep_until(instant).await,
                    Pause::Full | Pause::Done => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                transferred = poll_fn(|cx| self.poll_transfer(cx)) => transferred?,
                () = due => {}
                () = timeout.as_mut() => self.check_timeout(timeout.as_mut())?,
            }
        }
    }

    /// Appends the requests that are due to the output.
    fn add_due_requests(&mut self, now: Instant) -> Pause {
        while self.in_flight.len() < self.context.settings.pipeline && self.unwritten() < UNWRITTEN_BYTES_MAX {
            match self.source.next(now) {
                Next::Send(operation) => {
                    self.context.templates.append(&operation, &mut self.output);
                    self.in_flight.push_back((operation, now));
                }
                Next::WaitUntil(instant) => return Pause::Until(instant),
                Next::Done => return Pause::Done,
            }
        }
        Pause::Full
    }

    fn unwritten(&self) -> usize {
        self.output.len() - self.written
    }

    /// Writes and reads. Is ready when input has arrived, or when a full output has room again.
    fn poll_transfer(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), RequestError>> {
        let was_full = self.unwritten() >= UNWRITTEN_BYTES_MAX;
        if let Poll::Ready(written) = self.poll_write(cx) {
            written?;
        }
        if was_full && self.unwritten() < UNWRITTEN_BYTES_MAX {
            return Poll::Ready(Ok(()));
        }
        self.input.reserve(READ_BYTES_MIN);
        let read_bytes = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))?;
        Poll::Ready(if read_bytes == 0 { Err(RequestError::Broken) } else { self.record_responses() })
    }

    /// Writes as much output as the stream accepts.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unwritten() > 0 {
            // Discard the written part. Otherwise a buffer that never runs empty would keep
            // growing.
            if self.written >= UNWRITTEN_BYTES_MAX {
                self.output.drain(..self.written);
                self.written = 0;
            }
            self.written += ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output[self.written..]))?;
        }
        self.output.clear();
        self.written = 0;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Records the outcome of each complete response in the input.
    fn record_responses(&mut self) -> Result<(), RequestError> {
        let now = Instant::now();
        while let Some(response) = Response::parse(&self.input)? {
            // A 1xx response precedes the final response to the same request.
            if !(100..200).contains(&response.status) {
                let (operation, sent) = self.in_flight.pop_front().ok_or(RequestError::Malformed)?;
                let outcome = response.outcome(self.context.settings.protocol, operation.kind);
                self.context.record(self.source, operation, sent, now, outcome);
            }
            self.input.advance(response.length);
            if response.closes_connection {
                return Err(RequestError::Broken);
            }
        }
        Ok(())
    }

    /// Fails if the oldest request has timed out. Otherwise sets `timeout` to when it will. One
    /// timer for all requests is cheaper than one for each.
    fn check_timeout(&self, mut timeout: Pin<&mut Sleep>) -> Result<(), RequestError> {
        let now = Instant::now();
        let oldest_sent = self.in_flight.front().map_or(now, |(_, sent)| *sent);
        let deadline = oldest_sent + self.context.settings.timeout;
        if now >= deadline {
            return Err(RequestError::TimedOut);
        }
        timeout.as_mut().reset(deadline.into());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::task::LocalSet;

    use super::super::Protocol;
    use super::super::context::fixture;
    use super::*;

    /// The server accepts the connection and reads nothing.
    #[tokio::test]
    async fn output_to_stalled_server_is_bounded() {
        let body = async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let context = fixture::context(Protocol::Http, &address, 10_000, Duration::from_secs(60));
            let mut source = fixture::sources(1, None).remove(0);
            let stream = context.connect().await.unwrap();
            let mut connection = Connection::new(&context, &mut source, stream);
            let now = Instant::now();
            // The last request can exceed the bound.
            let most = UNWRITTEN_BYTES_MAX + (1 << 17);
            // The loop ends when the kernel's buffers are full too.
            while connection.unwritten() < UNWRITTEN_BYTES_MAX {
                tokio::task::yield_now().await;
                connection.add_due_requests(now);
                assert!(connection.unwritten() <= most, "{}", connection.unwritten());
                let written = poll_fn(|cx| Poll::Ready(connection.poll_write(cx))).await;
                assert!(!matches!(written, Poll::Ready(Err(_))), "{written:?}");
                assert!(connection.output.len() <= UNWRITTEN_BYTES_MAX + most, "{}", connection.output.len());
                if connection.unwritten() > 0 {
                    connection.add_due_requests(now);
                }
            }
            assert!(connection.unwritten() <= most && connection.in_flight.len() < context.settings.pipeline);
        };
        LocalSet::new().run_until(body).await;
    }
}
