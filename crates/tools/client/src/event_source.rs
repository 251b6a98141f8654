//! Reads the stream of a watch, and resumes on another member if the connection fails.
//!
//! The member sends server-sent events. Each *message* consists of lines such as `event: put`,
//! `id: …` and `data: …`. After a failover, the next member continues after the last ID.

use std::future::pending;
use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{HeaderMap, Method};
use raftkv_json_types::{Range, WatchMessage};
use tokio::time::{Instant, sleep, timeout};

use crate::error::Error;
use crate::http::Client;
use crate::request::ClientRequest;
use crate::retry::FailedAttempts;

/// A stream that is silent for this long is dead: the server sends progress events every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
/// While its member is silent, a watch checks at this interval whether that member responds.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(2);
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
    /// How long the member of an open stream may take to answer a probe.
    probe_timeout: Duration,
    stream: Option<Incoming>,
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
            endpoint: client.current(),
            attempts: client.attempts(),
            probe_timeout: PROBE_TIMEOUT_MIN,
            stream: None,
            received: BytesMut::new(),
            scanned: 0,
        };
        source.ensure_open().await?;
        Ok(source)
    }

    /// Opens the stream again with another client.
    pub async fn reconnect(&mut self, client: &Client) -> Result<(), Error> {
        self.client = client.clone();
        self.attempts = client.attempts();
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
            let frame = tokio::select! {
                biased;
                frame = stream.frame() => Ok(frame),
                () = sleep(IDLE_TIMEOUT) => Err(IDLE_TIMEOUT),
                time = until_hung(&self.client, self.endpoint, &mut self.probe_timeout) => Err(time),
            };
            match frame {
                Ok(Some(Ok(frame))) => {
                    if let Some(data) = frame.data_ref() {
                        self.received.extend_from_slice(data);
                    }
                }
                // The stream has failed or has ended. The next attempt finds out why.
                Ok(Some(Err(_)) | None) => self.fail_over().await,
                Err(time) => {
                    let error = self.silence(time);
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
            match self.connect().await? {
                Some(stream) => self.stream = Some(stream),
                None => self.fail_over().await,
            }
        }
        Ok(())
    }

    async fn fail_over(&mut self) {
        self.stream = None;
        self.received.clear();
        self.scanned = 0;
        self.endpoint = (self.endpoint + 1) % self.client.endpoints().len();
        sleep(RECONNECT_DELAY).await;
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
                self.attempts = self.client.attempts();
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
        let connect_by = Instant::now() + self.attempts.connect_timeout;
        // The connect timeout grows with each round, so the watch also reaches slow members.
        let limit = self.client.current_timeout().max(self.attempts.connect_timeout).min(IDLE_TIMEOUT);
        let mut probe_timeout = self.probe_timeout.max(self.attempts.connect_timeout);
        tokio::select! {
            biased;
            opened = self.client.open(self.endpoint, &request, connect_by) => Ok(opened?),
            () = sleep(limit) => Err(self.silence(limit)),
            time = until_hung(&self.client, self.endpoint, &mut probe_timeout) => Err(self.silence(time)),
        }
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

/// Waits until a member leaves a request for `/livez` unanswered for `limit`, and returns that time.
/// With a single endpoint, it waits forever, because there is no other member to move to.
///
/// A timeout doubles `limit`, and a quick response resets it. With a fixed limit, the watches of an
/// overloaded or distant cluster would move from member to member forever, and add to its load.
async fn until_hung(client: &Client, endpoint: usize, limit: &mut Duration) -> Duration {
    if client.endpoints().len() == 1 {
        return pending().await;
    }
    loop {
        sleep(PROBE_INTERVAL).await;
        // An error shows no hang. For example, the member may have no room for another connection.
        let client = client.clone().timeout(IDLE_TIMEOUT);
        let sent = Instant::now();
        if timeout(*limit, client.send_to(endpoint, ClientRequest::new(Method::GET, "/livez"))).await.is_err() {
            let waited = *limit;
            *limit = IDLE_TIMEOUT.min(waited * 2);
            return waited;
        }
        if sent.elapsed() < PROBE_TIMEOUT_MIN {
            *limit = PROBE_TIMEOUT_MIN;
        }
    }
}
