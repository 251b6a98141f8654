//! A replicated key-value store with the flags and the HTTP API of etcd's raftexample.
//!
//!     cargo run --example raftexample -- --id 1 --cluster http://127.0.0.1:12379 --port 12380
//!     curl http://127.0.0.1:12380/my-key -XPUT -d hello
//!     curl http://127.0.0.1:12380/my-key
//!
//! The library `raftkv-log` supplies raft, the write-ahead log, the snapshots and the transport.
//! To see how such a library works, read `ready_loop.rs`, which drives the raft core itself.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header, http};
use hyper_util::rt::TokioIo;
use raftkv_log::{ChangeFailure, ClusterChange, Failure, Handle, Member, MemberId, Options, PeerUrl};
use raftkv_log::{Replica, Replicated, Startup, Timestamp, Typed};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::TaskTracker;

/// The state. Every member holds a copy, and applies the same commands to it in the same order.
#[derive(Default, Serialize, Deserialize)]
struct Store {
    values: BTreeMap<String, Bytes>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Put { key: String, value: Bytes },
}

impl Replicated for Store {
    type Command = Command;
    type Output = ();

    fn apply(&mut self, command: Command, _now: Timestamp) {
        let Command::Put { key, value } = command;
        self.values.insert(key, value);
    }
}

#[derive(Parser)]
struct Flags {
    /// This member's position in --cluster. Its data is in ./raftexample-ID
    #[arg(long, default_value_t = MemberId(1))]
    id: MemberId,
    /// The peer URLs of all members, separated by commas
    #[arg(long, default_value = "http://127.0.0.1:9021", value_delimiter = ',', value_parser = PeerUrl::parse)]
    cluster: Vec<PeerUrl>,
    /// The port for clients. It is local if the peer URLs are
    #[arg(long, default_value_t = 9121)]
    port: u16,
    /// Join a running cluster instead of starting a new one
    #[arg(long)]
    join: bool,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Flags { id, cluster, port, join } = Flags::parse();
    tracing_subscriber::fmt::init();
    let host = if cluster.iter().all(PeerUrl::is_loopback) { "127.0.0.1" } else { "0.0.0.0" };
    let listener = TcpListener::bind((host, port)).await?;

    let members = (1..).zip(cluster).map(|(id, url)| Member { id: MemberId(id), urls: vec![url] }).collect();
    let mut startup = Startup::cluster(id, members);
    startup.join = join.then(|| startup.seeds());
    let mut replica = Replica::start(Options::new(startup, format!("raftexample-{id}").into())).await?;

    let connections = TaskTracker::new();
    let ended = loop {
        let stream = tokio::select! {
            stream = accept(&listener) => stream,
            ended = replica.ended() => break ended,
        };
        connections.spawn(serve(replica.handle(), stream));
    };

    // The client that has removed this member may still be waiting for its response.
    connections.close();
    tokio::time::timeout(Duration::from_secs(1), connections.wait()).await.ok();
    match ended {
        Err(stopped) if stopped.is_removed() => println!("this member was removed from the cluster"),
        ended => ended?,
    }
    Ok(())
}

/// Waits for the next client. An error usually means that the process is out of file descriptors,
/// until some connections close.
async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::warn!(%error, "cannot accept a connection; retrying"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

type Log = Handle<Typed<Store>>;
type HttpError = (StatusCode, String);

async fn serve(log: Log, stream: TcpStream) {
    let service = service_fn(|request| respond(&log, request));
    if let Err(error) = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await {
        tracing::warn!(%error, "client connection failed");
    }
}

async fn respond(log: &Log, request: Request<Incoming>) -> http::Result<Response<Full<Bytes>>> {
    let (status, body) = match route(log, request).await {
        Ok(response) => response,
        Err((status, message)) => (status, format!("{message}\n").into()),
    };
    let response = Response::builder().status(status).header(header::ALLOW, "PUT, GET, POST, DELETE");
    response.header(header::CONTENT_TYPE, "application/octet-stream").body(Full::new(body))
}

/// `PUT` and `GET /{key}` write and read a value. `POST` and `DELETE /{id}` add and remove a member.
async fn route(log: &Log, request: Request<Incoming>) -> Result<(StatusCode, Bytes), HttpError> {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    match head.method {
        Method::PUT => {
            let command = Command::Put { key: path.to_owned(), value: read_body(body).await? };
            // This returns once a majority of the members has the write on disk.
            log.propose(command).await.map_err(write_failed)?;
        }
        Method::GET => {
            // A read at any member sees every write that the cluster has acknowledged.
            return match log.read(|store| store.values.get(path).cloned()).await {
                Ok(Some(value)) => Ok((StatusCode::OK, value)),
                Ok(None) => Err((StatusCode::NOT_FOUND, "Failed to GET".to_owned())),
                Err(rejection) => Err((StatusCode::SERVICE_UNAVAILABLE, rejection.to_string())),
            };
        }
        Method::POST => {
            let id = member_id(path)?;
            let body = read_body(body).await?;
            let url = PeerUrl::parse(String::from_utf8_lossy(&body).trim()).map_err(bad_request)?;
            log.add_member(Member { id, urls: vec![url] }).await.map_err(change_failed)?;
        }
        Method::DELETE => {
            log.reconfigure(ClusterChange::Remove(member_id(path)?)).await.map_err(change_failed)?;
        }
        method => return Err((StatusCode::METHOD_NOT_ALLOWED, format!("{method} is not allowed"))),
    }
    Ok((StatusCode::NO_CONTENT, Bytes::new()))
}

fn write_failed(failure: Failure) -> HttpError {
    match failure {
        // The write will never be applied, so the client can safely retry it.
        Failure::Rejected(_) => (StatusCode::SERVICE_UNAVAILABLE, failure.to_string()),
        // The write may be in a log, where this leader or the next can still commit it.
        Failure::Unknown => (StatusCode::GATEWAY_TIMEOUT, failure.to_string()),
    }
}

fn change_failed(failure: ChangeFailure) -> HttpError {
    match failure {
        ChangeFailure::Invalid(_) => (StatusCode::BAD_REQUEST, failure.to_string()),
        ChangeFailure::Conflict(_) => (StatusCode::CONFLICT, failure.to_string()),
        ChangeFailure::Rejected(_) => (StatusCode::SERVICE_UNAVAILABLE, failure.to_string()),
        ChangeFailure::Unknown => (StatusCode::GATEWAY_TIMEOUT, failure.to_string()),
    }
}

fn member_id(path: &str) -> Result<MemberId, HttpError> {
    let id = path.trim_start_matches('/');
    id.parse().map_err(|_| bad_request(format!("{id:?} is not a member ID; use PUT or GET for a key")))
}

async fn read_body(body: Incoming) -> Result<Bytes, HttpError> {
    match Limited::new(body, 1 << 20).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => {
            Err((StatusCode::PAYLOAD_TOO_LARGE, "the limit is 1 MiB".into()))
        }
        Err(error) => Err(bad_request(error)),
    }
}

fn bad_request(error: impl ToString) -> HttpError {
    (StatusCode::BAD_REQUEST, error.to_string())
}
