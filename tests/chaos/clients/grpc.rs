//! A blocking client for unary gRPC calls. It never retries, and it knows whether a failed request
//! was sent.

use std::collections::HashMap;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Failure, TIMEOUT};

/// Each message starts with a compression flag and its length.
const PREFIX_BYTES: usize = 5;

type Connection = SendRequest<Full<Bytes>>;

/// Open connections, by port.
pub struct Pool {
    connections: HashMap<u16, Connection>,
    runtime: Runtime,
}

impl Pool {
    pub fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("start a runtime");
        Pool { connections: HashMap::new(), runtime }
    }

    /// Returns the server's message or error status. The outer error is a connection failure.
    pub fn call(&mut self, port: u16, path: &str, message: &[u8]) -> Result<Result<Bytes, Status>, Failure> {
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let request = hyper::Request::post(format!("http://127.0.0.1:{port}{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::from(body))
            .expect("a valid request");
        let call = async {
            let mut connection = match self.connections.remove(&port) {
                Some(connection) if !connection.is_closed() => connection,
                _ => connect(port).await.map_err(|_| Failure::NotApplied)?,
            };
            let (head, body) = connection.send_request(request).await.map_err(|_| Failure::Unknown)?.into_parts();
            let body = body.collect().await.map_err(|_| Failure::Unknown)?;
            // A response without a message has its status in the headers.
            let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers)).ok_or(Failure::Unknown)?;
            self.connections.insert(port, connection);
            Ok(if status.code() == Code::Ok { Ok(body.to_bytes().slice(PREFIX_BYTES..)) } else { Err(status) })
        };
        self.runtime.block_on(async { timeout(TIMEOUT, call).await.unwrap_or(Err(Failure::Unknown)) })
    }
}

async fn connect(port: u16) -> anyhow::Result<Connection> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    let (connection, driver) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(driver);
    Ok(connection)
}
