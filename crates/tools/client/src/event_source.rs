//! Reads the stream of a watch, and resumes on another member if the connection fails.
//!
//! The member sends server-sent events. Each *message* consists of lines such as `event: put`,
//! `id: …` and `data: …`. After a failover, the next member continues after the last ID.

use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{HeaderMap, Method};
use raftkv_json_types::{Range, WatchMessage};
use tokio::time::{Instant, sleep, timeout};

use crate::error::Error;
use crate::failover::WATCH_SILENCE;
use crate::http::Client;
use crate::request::ClientRequest;
use crate::retry::FailedAttempts;

/// A stream that is silent for this long is dead: the server sends progress events every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Where a watch starts, until it has an event ID.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WatchStart {
    NextChange,
    Revision(u64),
    CurrentKeys,
    /// The current keys, even with an event ID.
    AlwaysCurrentKeys,
}

/// The messages of a watch, in order, without gaps or duplicates.
#[derive(Debug)]
pub(crate) struct EventSource {
    client: Client,
    range: Range,
    start: WatchStart,
    last_event_id: Option<String>,
    endpoint: usize,
    /// Consecutive failed attempts to open a stream.
    attempts: FailedAttempts,
    stream: Option<Incoming>,
    /// When the stream was opened, or last delivered data.
    last_data: Instant,
    received: BytesMut,
    /// How many bytes of `received` were already searched for the end of a message.
    scanned: usize,
}

impl EventSource {
    /// Waits until a member has accepted the watch.
    pub async fn open(client: &Client, range: Range, start: WatchStart) -> Result<Self, Error> {
        let mut source = EventSource {
            client: client.clone(),
            range,
            start,
            last_event_id: None,
            endpoint: client.liveness.current(),
            attempts: FailedAttempts::new(client.endpoints().len()),
            stream: None,
            last_data: Instant::now(),
            received: BytesMut::new(),
            scanned: 0,
        };
        source.ensure_open().await?;
        Ok(source)
    }

    /// Opens the stream again with another client.
    pub async fn reconnect(&mut self, client: &Client) -> Result<(), Error> {
        self.client = client.clone();
        self.attempts = FailedAttempts::new(client.endpoints().len());
        self.fail_over().await;
        self.ensure_open().await
    }

    /// Returns the last part of the latest event ID, which is `REVISION.N.CLUSTER`.
    pub fn cluster_id(&self) -> Option<&str> {
        self.last_event_id.as_deref()?.splitn(3, '.').nth(2)
    }

    /// Waits for the next message. This method is cancel safe.
    pub async fn next(&mut self) -> Result<WatchMessage, Error> {
        loop {
            while let Some(text) = self.take_message() {
                if let Some(message) = self.parse(&text)? {
                    return Ok(message);
                }
            }
            self.ensure_open().await?;
            let stream = self.stream.as_mut().expect("it was just opened");
            let can_move = self.client.endpoints().len() > 1;
            tokio::select! {
                biased;
                frame = stream.frame() => match frame {
                    Some(Ok(frame)) => {
                        self.last_data = Instant::now();
                        if let Some(data) = frame.data_ref() {
                            self.received.extend_from_slice(data);
                        }
                    }
                    // The stream has failed or has ended. The next attempt finds out why.
                    Some(Err(_)) | None => self.fail_over().await,
                },
                winner = self.client.until_hung(self.endpoint, self.last_data, WATCH_SILENCE), if can_move => {
                    self.move_to(winner);
                }
                () = sleep(IDLE_TIMEOUT) => {
                    let error = self.silence(IDLE_TIMEOUT);
                    self.attempts.record_failure(&error);
                    self.client.report_outage(&self.attempts, &error);
                    self.fail_over().await;
                }
            }
        }
    }

    /// Tries the members in turn until a stream is open.
    async fn ensure_open(&mut self) -> Result<(), Error> {
        while self.stream.is_none() {
            let client = self.client.clone();
            let can_move = client.endpoints().len() > 1;
            let hung = client.until_hung(self.endpoint, Instant::now(), client.liveness.patience());
            tokio::select! {
                biased;
                stream = self.connect() => match stream? {
                    Some(stream) => (self.stream, self.last_data) = (Some(stream), Instant::now()),
                    None => self.fail_over().await,
                },
                winner = hung, if can_move => self.move_to(winner),
            }
        }
        Ok(())
    }

    async fn fail_over(&mut self) {
        self.move_to((self.endpoint + 1) % self.client.endpoints().len());
        sleep(RECONNECT_DELAY).await;
    }

    fn move_to(&mut self, endpoint: usize) {
        self.stream = None;
        self.received.clear();
        self.scanned = 0;
        self.endpoint = endpoint;
    }

    /// Opens a stream that resumes after the last event. Returns `None` if the watch should try the
    /// next member.
    async fn connect(&mut self) -> Result<Option<Incoming>, Error> {
        match self.request().await {
            Ok((headers, body)) => {
                // The connection may break before the first event ID, and the start must not move.
                if let WatchStart::NextChange = self.start {
                    let revision = headers.get("x-raft-revision").and_then(|value| value.to_str().ok()?.parse().ok());
                    let revision: u64 = revision.ok_or_else(|| Error::unexpected("X-Raft-Revision is missing"))?;
                    self.start = WatchStart::Revision(revision + 1);
                }
                self.attempts = FailedAttempts::new(self.client.endpoints().len());
                Ok(Some(body))
            }
            Err(error) => {
                self.attempts.record_failure(&error);
                if !self.attempts.may_retry(&error) {
                    return Err(error);
                }
                self.client.report_outage(&self.attempts, &error);
                Ok(None)
            }
        }
    }

    /// Sends one request for a stream. The member prefers the event ID to the start.
    async fn request(&self) -> Result<(HeaderMap, Incoming), Error> {
        let request = ClientRequest::new(Method::GET, "/v1/watch").range(&self.range).parameter("prev", "true");
        let request = match self.start {
            WatchStart::NextChange => request,
            WatchStart::Revision(revision) => request.parameter("revision", &revision.to_string()),
            WatchStart::CurrentKeys | WatchStart::AlwaysCurrentKeys => request.parameter("initial", "true"),
        };
        let resumes = !matches!(self.start, WatchStart::AlwaysCurrentKeys);
        let request = request.optional("last_event_id", self.last_event_id.as_deref().filter(|_| resumes));
        // The limit grows with each round, so the watch also reaches slow members.
        let rounds = u32::try_from(self.attempts.rounds()).unwrap_or(u32::MAX);
        let limit = IDLE_TIMEOUT.min(self.client.current_timeout().saturating_mul(rounds.saturating_add(1)));
        let opened = timeout(limit, self.client.open(self.endpoint, &request)).await;
        opened.unwrap_or_else(|_| Err(self.silence(limit)))
    }

    fn silence(&self, time: Duration) -> Error {
        Error::NotApplied(format!("{}: no response for {time:.1?}", self.client.endpoints()[self.endpoint]).into())
    }

    /// Takes a message, which ends with an empty line.
    fn take_message(&mut self) -> Option<String> {
        let start = self.scanned;
        let Some(offset) = self.received[start..].windows(2).position(|pair| pair == b"\n\n") else {
            // The last byte may be the first of the two line breaks.
            self.scanned = self.received.len().saturating_sub(1);
            return None;
        };
        let end = start + offset + 2;
        let message = self.received.split_to(end);
        self.scanned = 0;
        Some(String::from_utf8_lossy(&message).into_owned())
    }

    /// Parses a message, and records its ID. Returns `None` for a comment or an unknown event.
    fn parse(&mut self, message: &str) -> Result<Option<WatchMessage>, Error> {
        let field = |name: &str| message.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        if let Some(id) = field("id") {
            self.last_event_id = Some(id.to_owned());
        }
        let parsed = WatchMessage::parse(field("event").unwrap_or_default(), field("data").unwrap_or_default());
        parsed.map_err(|error| Error::unexpected(&error.to_string()))
    }
}
