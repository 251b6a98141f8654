//! Watches keys, and resumes on another member if the connection fails.
//!
//! The member sends server-sent events. Each *message* consists of lines such as `event: put`,
//! `id: …` and `data: …`. After a failover, the next member continues after the last ID.

use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use raftkv_json_types::{Event, Range};
use tokio::time::{Instant, sleep, timeout};

use crate::error::Error;
use crate::http::Client;
use crate::request::Request;
use crate::retry::Attempts;

/// A stream that is silent for this long is dead: the server sends progress events every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The changes to a range, in order, without gaps or duplicates.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    range: Range,
    /// The revision at which the watch starts, until it has a `last_event_id`.
    revision: Option<u64>,
    last_event_id: Option<String>,
    endpoint: usize,
    /// Consecutive failed attempts to open a stream.
    attempts: Attempts,
    stream: Option<Incoming>,
    received: BytesMut,
    /// How many bytes of `received` were already searched for the end of a message.
    scanned: usize,
}

impl Client {
    /// Watches a range, starting at `revision` or at the next change.
    pub fn watch(&self, range: Range, revision: Option<u64>) -> Watch {
        Watch {
            client: self.clone(),
            range,
            revision,
            last_event_id: None,
            endpoint: self.current(),
            attempts: self.attempts(),
            stream: None,
            received: BytesMut::new(),
            scanned: 0,
        }
    }
}

impl Watch {
    /// Waits for the next change. Retries indefinitely while no member is reachable.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history no longer has the next change. Read the keys again,
    ///   and start a new watch.
    /// - [`Error::Handshake`], [`Error::Unauthenticated`] or [`Error::Forbidden`] if the members
    ///   reject this client when it connects.
    /// - [`Error::Rejected`] if the user loses the permission during the watch, or the cluster was
    ///   re-created.
    /// - [`Error::Unknown`] if an event cannot be parsed.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            while let Some(message) = self.take_message() {
                if let Some(event) = self.handle_message(&message)? {
                    return Ok(event);
                }
            }
            let is_connected = self.receive().await?;
            if !is_connected {
                self.stream = None;
                self.received.clear();
                self.scanned = 0;
                self.endpoint = (self.endpoint + 1) % self.client.endpoints().len();
                sleep(RECONNECT_DELAY).await;
            }
        }
    }

    /// Receives some bytes, and connects first if necessary. Returns false if the member is
    /// unreachable or the connection is lost.
    async fn receive(&mut self) -> Result<bool, Error> {
        if self.stream.is_none() {
            self.stream = self.connect().await?;
        }
        let Some(stream) = &mut self.stream else { return Ok(false) };
        match timeout(IDLE_TIMEOUT, stream.frame()).await {
            Ok(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    self.received.extend_from_slice(data);
                }
                Ok(true)
            }
            // The stream has failed, has ended, or has timed out.
            Ok(Some(Err(_)) | None) | Err(_) => Ok(false),
        }
    }

    /// Opens a stream that resumes after the last event. Returns `None` if the watch should try the
    /// next member.
    async fn connect(&mut self) -> Result<Option<Incoming>, Error> {
        let request = Request::new(Method::GET, "/v1/watch").range(&self.range).parameter("prev", "true");
        let request = match (&self.last_event_id, self.revision) {
            (Some(id), _) => request.parameter("last_event_id", id),
            (None, Some(revision)) => request.parameter("revision", &revision.to_string()),
            (None, None) => request,
        };
        let connect_by = Instant::now() + self.attempts.connect_timeout;
        let opening = self.client.open(self.endpoint, &request, connect_by);
        let opened = match timeout(IDLE_TIMEOUT, opening).await {
            Ok(opened) => opened.map_err(Error::from),
            Err(_) => Err(Error::NotApplied("request timed out".to_owned())),
        };

        match opened {
            Ok((_headers, body)) => {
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

    /// Records the message's ID, and returns its change. A progress message has none.
    fn handle_message(&mut self, message: &str) -> Result<Option<Event>, Error> {
        let field = |name: &str| message.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        if let Some(id) = field("id") {
            self.last_event_id = Some(id.to_owned());
        }
        let kind = field("event").unwrap_or_default();
        let data = field("data").unwrap_or_default();
        match kind {
            "put" | "delete" => {
                let event: Event = serde_json::from_str(data).map_err(|error| Error::unexpected(&error.to_string()))?;
                Ok(Some(Event { is_delete: kind == "delete", ..event }))
            }
            "error" => {
                let problem: serde_json::Value = serde_json::from_str(data).unwrap_or_default();
                let why = problem["detail"].as_str().unwrap_or(data).to_owned();
                Err(if problem["code"] == "compacted" { Error::Compacted(why) } else { Error::Rejected(why) })
            }
            _ => Ok(None),
        }
    }
}
