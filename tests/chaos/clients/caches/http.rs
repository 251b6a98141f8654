//! Follows the keys with `GET /v1/watch?initial=true`, like a browser's `EventSource`.

use std::net::Ipv4Addr;

use anyhow::{Context as _, bail};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;

use super::copy::LocalCopy;
use crate::clients::transactions::PREFIX;
use crate::run::{Endpoint, Run};

pub struct Stream {
    body: Incoming,
    received: String,
}

impl Stream {
    /// Resumes after the copy's last event. Returns `None` if the member is unavailable.
    pub async fn open(run: &Run, member: Endpoint, copy: &LocalCopy) -> anyhow::Result<Option<Self>> {
        let mut request = Request::get(format!("/v1/watch?prefix={PREFIX}&initial=true")).header("host", "localhost");
        if let Some(login) = &run.login {
            request = request.header("authorization", format!("Bearer {}", login.token));
        }
        if let Some(id) = &copy.last_event_id {
            request = request.header("last-event-id", id);
        }
        let Some(response) = send(member, request.body(String::new())?).await else { return Ok(None) };
        let status = response.status().as_u16();
        if status == 200 {
            return Ok(Some(Stream { body: response.into_body(), received: String::new() }));
        }

        let Ok(body) = response.collect().await else { return Ok(None) };
        let error = String::from_utf8_lossy(&body.to_bytes()).into_owned();
        match status {
            503 => Ok(None),
            _ => bail!("member {} rejected a watch from {:?} with {status}: {error}", member.id, copy.last_event_id),
        }
    }

    /// Applies one event to `copy`. Returns false if the stream has ended.
    pub async fn apply_next(&mut self, copy: &mut LocalCopy) -> anyhow::Result<bool> {
        loop {
            // An empty line ends an event.
            if let Some((event, rest)) = self.received.split_once("\n\n") {
                apply(event, copy).with_context(|| format!("got {event:?}"))?;
                self.received = rest.to_owned();
                return Ok(true);
            }
            let Some(Ok(frame)) = self.body.frame().await else { return Ok(false) };
            if let Some(bytes) = frame.data_ref() {
                // The keys and values are ASCII, so a frame never ends within a character.
                self.received.push_str(str::from_utf8(bytes)?);
            }
        }
    }
}

/// Sends a request on a new connection. Returns `None` if the connection fails.
async fn send(member: Endpoint, request: Request<String>) -> Option<Response<Incoming>> {
    let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, member.port)).await.ok()?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await.ok()?;
    tokio::spawn(connection);
    sender.send_request(request).await.ok()
}

fn apply(event: &str, copy: &mut LocalCopy) -> anyhow::Result<()> {
    let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    // A member that ends the stream sends only the field `retry`.
    let Some(data) = field("data") else { return Ok(()) };
    let data: Value = serde_json::from_str(data)?;
    let text = |name: &str| data[name].as_str().map(str::to_owned).with_context(|| format!("it has no {name}"));
    let number = |name: &str| data[name].as_u64().with_context(|| format!("it has no {name}"));
    match field("event") {
        Some("reset") => copy.reset(),
        Some("put") => drop(copy.keys.insert(text("key")?, (number("mod_revision")?, text("value")?))),
        Some("delete") => drop(copy.keys.remove(&text("key")?)),
        Some("progress") => copy.complete(number("revision")?),
        _ => bail!("no fault explains this event"),
    }
    copy.last_event_id = field("id").map(str::to_owned);
    Ok(())
}
