//! A gRPC client without TLS. It never retries, so a test sees each response of the server.

use std::fmt::Display;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use http_body_util::channel::{Channel, Sender};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::{HeaderMap, Request};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode;
use prost::Message;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{DEADLINE, Destination};

/// Each message starts with a compression flag and its length.
const PREFIX_BYTES: usize = 5;

/// Why a call failed.
#[derive(Debug, PartialEq, Eq)]
pub enum Error {
    /// The server ended the call with this status code and message.
    Status(u8, String),
    /// The connection failed, so no status arrived.
    Connection(String),
}

fn broken(cause: impl Display) -> Error {
    Error::Connection(cause.to_string())
}

/// Returns the status code of a call, which is 0 if it succeeded. Panics if it has none.
pub fn code<T>(result: Result<T, Error>) -> u8 {
    match result {
        Ok(_) => 0,
        Err(Error::Status(code, _)) => code,
        Err(Error::Connection(cause)) => panic!("the call has no status: {cause}"),
    }
}

/// Returns a message with its prefix, as it appears in the body of a call.
pub fn frame(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    let is_compressed = 0;
    frame.put_u8(is_compressed);
    frame.put_u32(message.encoded_len() as u32);
    message.encode(&mut frame).unwrap();
    frame.freeze()
}

/// One connection, which the clones share. A path looks like `/etcdserverpb.KV/Put`.
#[derive(Clone)]
pub struct Client {
    connection: SendRequest<Channel<Bytes>>,
    authority: &'static str,
    headers: HeaderMap,
}

impl Client {
    pub async fn connect(to: impl Destination) -> Result<Self, Error> {
        let stream = TcpStream::connect(to.socket_address()).await.map_err(broken)?;
        stream.set_nodelay(true).map_err(broken)?;
        let mut builder = Builder::new(TokioExecutor::new());
        // With a smaller window, h2 closes a connection with thousands of small unread responses.
        builder.initial_connection_window_size(16 << 20);
        let (connection, driver) = builder.handshake(TokioIo::new(stream)).await.map_err(broken)?;
        tokio::spawn(driver);
        Ok(Client { connection, authority: "localhost", headers: HeaderMap::new() })
    }

    pub fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    /// Returns a client whose calls have this header.
    pub fn with_header(&self, name: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        client.headers.insert(name, value.parse().unwrap());
        client
    }

    /// Returns a client whose calls have this host name.
    pub fn with_authority(&self, authority: &'static str) -> Self {
        Client { authority, ..self.clone() }
    }

    /// Makes a unary call.
    pub async fn call<R: Message + Default>(&self, path: &str, request: &impl Message) -> Result<R, Error> {
        let mut responses = self.send(path, frame(request)).await?;
        let response = responses.next().await?;
        responses.end().await?;
        Ok(response.expect("a successful call has a response"))
    }

    /// Starts a call whose whole request body is `body`.
    pub async fn send(&self, path: &str, body: impl Into<Bytes>) -> Result<Responses, Error> {
        let (mut requests, channel) = Channel::new(1);
        requests.send_data(body.into()).await.unwrap();
        drop(requests);
        self.start(path, channel, None).await
    }

    /// Starts a bidirectional call. Its request stream stays open until the result is dropped.
    pub async fn open(&self, path: &str, messages: &[impl Message]) -> Result<Responses, Error> {
        let (mut requests, channel) = Channel::new(messages.len());
        for message in messages {
            requests.send_data(frame(message)).await.unwrap();
        }
        self.start(path, channel, Some(requests)).await
    }

    async fn start(
        &self,
        path: &str,
        body: Channel<Bytes>,
        requests: Option<Sender<Bytes>>,
    ) -> Result<Responses, Error> {
        let mut request = Request::post(format!("http://{}{path}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(body)
            .unwrap();
        request.headers_mut().extend(self.headers.clone());
        let response = self.connection.clone().send_request(request);
        let response = timeout(DEADLINE, response).await.expect("a response arrives in time");
        let (head, body) = response.map_err(broken)?.into_parts();
        Ok(Responses { body, received: BytesMut::new(), metadata: head.headers, _requests: requests })
    }
}

/// The messages that the server sends in one call.
pub struct Responses {
    body: Incoming,
    received: BytesMut,
    /// The headers and the trailers. A call that fails immediately has its status in the headers.
    metadata: HeaderMap,
    _requests: Option<Sender<Bytes>>,
}

impl Responses {
    /// Returns the next message, or `None` if the call has succeeded.
    pub async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Error> {
        loop {
            if let Some(message) = self.take_message() {
                return Ok(Some(R::decode(message).expect("a valid response")));
            }
            if !self.receive().await? {
                return self.status().map(|()| None);
            }
        }
    }

    /// Waits for the next frame, which may be a part of a message. Returns false after the last one.
    pub async fn receive(&mut self) -> Result<bool, Error> {
        let frame = timeout(DEADLINE, self.body.frame()).await.expect("a response arrives in time");
        let Some(frame) = frame else { return Ok(false) };
        match frame.map_err(broken)?.into_data() {
            Ok(data) => self.received.extend_from_slice(&data),
            Err(frame) => self.metadata.extend(frame.into_trailers().unwrap()),
        }
        Ok(true)
    }

    /// Returns the next message. Panics if the call ends or fails.
    pub async fn must_next<R: Message + Default>(&mut self) -> R {
        self.next().await.unwrap().expect("the call has another response")
    }

    /// Skips the remaining messages, and returns how the call ends.
    pub async fn end(mut self) -> Result<(), Error> {
        while self.next::<()>().await?.is_some() {}
        Ok(())
    }

    fn take_message(&mut self) -> Option<BytesMut> {
        let length = self.received.get(1..PREFIX_BYTES)?.get_u32() as usize;
        if self.received.len() < PREFIX_BYTES + length {
            return None;
        }
        self.received.advance(PREFIX_BYTES);
        Some(self.received.split_to(length))
    }

    fn status(&self) -> Result<(), Error> {
        let code = self.metadata.get("grpc-status").ok_or_else(|| broken("the response has no grpc-status"))?;
        let code = code.to_str().unwrap().parse().unwrap();
        if code == 0 {
            return Ok(());
        }
        let message = self.metadata.get("grpc-message").map(|message| message.as_bytes()).unwrap_or_default();
        Err(Error::Status(code, percent_decode(message).decode_utf8_lossy().into_owned()))
    }
}
