//! The API under `/v1`: everything that people do with keys. `docs/http-api.md` describes it for
//! users, and `openapi.json` for programs.
//!
//! These files only translate between HTTP and [`Service`](raftkv_kv::Service). Errors are JSON as
//! of RFC 9457.

mod backup;
mod events;
mod json;
mod keys;
mod leases;
mod list;
mod members;
mod parameters;
mod txn;
mod watch;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use tokio_util::sync::CancellationToken;

pub use self::events::SharedEvents;
pub use self::keys::write;
#[cfg(any(test, fuzzing))]
pub use self::members::addresses;
pub use self::members::{member_id, read_urls};
use self::parameters::Parameters;
use super::headers::{Headers, is_read};
use super::reply::{ApiError, HttpResponse, JSON, ResponseBuilder};
use super::{Api, Client, Context};
use raftkv_kv::{Header, Session};

/// Describes this API. A test compares it with the handlers.
const OPENAPI: &str = include_str!("openapi.json");

/// A request under `/v1`.
struct Request<'a> {
    api: &'a Api,
    client: &'a Client,
    kv: Session<'a>,
    stopping: &'a CancellationToken,
    method: &'a Method,
    headers: Headers,
    parameters: Parameters,
    body: &'a mut Incoming,
}

/// What a request achieved.
struct Success {
    status: StatusCode,
    header: Header,
    /// The revision of the key.
    etag: Option<u64>,
    content: Content,
}

enum Content {
    None,
    Json(Bytes),
    /// The value of a key.
    Value(Bytes),
    /// The length of a value that the client did not ask for.
    Length(usize),
    Stream {
        kind: HeaderValue,
        body: super::reply::Stream,
        /// About how long it is, if that is known.
        about_bytes: Option<u64>,
    },
}

impl Success {
    fn new(status: StatusCode, header: Header, content: Content) -> Self {
        Success { status, header, etag: None, content }
    }

    fn done(header: Header) -> Self {
        Success::new(StatusCode::NO_CONTENT, header, Content::None)
    }

    fn json(header: Header, json: &serde_json::Value) -> Self {
        Success::new(StatusCode::OK, header, Content::Json(format!("{json}\n").into()))
    }
}

type Outcome = Result<Success, ApiError>;

/// Answers a request. `path` is the target after `/v1/`, not decoded.
pub async fn answer(
    Context { api, client, kv, stopping }: Context<'_>,
    method: &Method,
    path: &str,
    query: Option<&str>,
    headers: Headers,
    body: &mut Incoming,
    reply: ResponseBuilder,
) -> HttpResponse {
    let may_repeat = headers.may_repeat();
    let outcome = match Parameters::parse(query) {
        Ok(parameters) => route(Request { api, client, kv, stopping, method, headers, parameters, body }, path).await,
        Err(rejection) => Err(rejection),
    };
    let leader = api.service.leadership().leader;
    let (reply, content) = match outcome {
        Ok(Success { status, header, etag, content }) => {
            let reply = reply.raft(header, leader).store_revision(header.revision);
            let reply = if let Some(etag) = etag { reply.revision(etag) } else { reply };
            (reply, (status, content))
        }
        Err(rejection) => {
            let header = rejection.position().unwrap_or_else(|| api.service.position());
            let reply = reply.raft(header, leader).store_revision(header.revision);
            return reply.problem(&rejection, !is_read(method), may_repeat);
        }
    };
    match content {
        (status, Content::None) => reply.empty(status),
        (status, Content::Json(json)) => reply.content(status, JSON, json),
        (status, Content::Value(value)) => reply.content(status, super::reply::BYTES, value),
        (status, Content::Length(length)) => reply
            .with(header::CONTENT_LENGTH, HeaderValue::from(length))
            .with(header::CONTENT_TYPE, super::reply::BYTES)
            .empty(status),
        (status, Content::Stream { kind, body, about_bytes }) => {
            about_bytes.into_iter().fold(reply, ResponseBuilder::about_length).stream(status, kind, body)
        }
    }
}

async fn route(request: Request<'_>, path: &str) -> Outcome {
    let method = request.method;
    if is_read(method) {
        // Handlers take only the conditions of writes.
        request.headers.end()?;
    }
    match path {
        "kv" => match *method {
            Method::GET | Method::HEAD => list::get(request).await,
            Method::DELETE => keys::delete_range(request).await,
            _ => Err(ApiError::method("GET, HEAD, DELETE")),
        },
        "txn" => match *method {
            Method::POST => txn::post(request).await,
            _ => Err(ApiError::method("POST")),
        },
        "watch" => match *method {
            Method::GET => watch::get(request).await,
            _ => Err(ApiError::method("GET")),
        },
        "leases" => match *method {
            Method::GET | Method::HEAD => leases::list(request).await,
            Method::POST => leases::grant(request).await,
            _ => Err(ApiError::method("GET, HEAD, POST")),
        },
        "members" => match *method {
            Method::GET | Method::HEAD => members::list(request).await,
            Method::POST => members::add(request).await,
            _ => Err(ApiError::method("GET, HEAD, POST")),
        },
        "backup" => match *method {
            Method::GET => backup::get(request).await,
            _ => Err(ApiError::method("GET")),
        },
        "compact" => match *method {
            Method::POST => compact(request).await,
            _ => Err(ApiError::method("POST")),
        },
        "openapi.json" => match *method {
            Method::GET | Method::HEAD => {
                let header = request.api.service.position();
                Ok(Success::new(StatusCode::OK, header, Content::Json(Bytes::from_static(OPENAPI.as_bytes()))))
            }
            _ => Err(ApiError::method("GET, HEAD")),
        },
        _ => match path.split_once('/') {
            Some(("kv", key)) => keys::answer(request, key).await,
            Some(("leases", id)) => leases::answer(request, id).await,
            Some(("members", path)) => members::answer(request, path).await,
            _ => Err(ApiError::no_path()),
        },
    }
}

async fn compact(mut request: Request<'_>) -> Outcome {
    let (revision, once) = (request.parameters.number("revision")?, request.headers.once()?);
    request.end()?;
    let revision = revision.ok_or_else(|| ApiError::bad_request("revision= is missing"))?;
    let compacted = request.kv.compact(revision, once.as_deref()).await.map_err(ApiError::write)?;
    Ok(Success::done(compacted.header))
}

impl Request<'_> {
    /// Refuses the parameters and the conditions that were not taken.
    fn end(&self) -> Result<(), ApiError> {
        self.parameters.end()?;
        self.headers.end()
    }
}
