//! The result of a handler, and how it becomes an HTTP response.

use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use raftkv_front_end::Api;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::json;
use raftkv_front_end::http::response::{HttpResponse, JSON, ResponseBody, ResponseBuilder};
use raftkv_store::{Header, KeyValue};
use serde::Serialize;

use super::fields;
use super::headers::{Headers, is_read};

pub type HandlerResult = Result<Success, ApiError>;

/// A successful result, before it becomes an HTTP response.
pub struct Success {
    pub status: StatusCode,
    /// The log position and the revision that the result reflects. It is not an HTTP header.
    pub header: Option<Header>,
    /// The revision of the key.
    pub etag: Option<u64>,
    pub content: ResponseContent,
}

/// A body, with its media type.
pub enum ResponseContent {
    None,
    Whole(HeaderValue, Bytes),
    /// The length of a value, for HEAD.
    Length(HeaderValue, usize),
    Stream {
        kind: HeaderValue,
        body: ResponseBody,
        estimated_bytes: Option<u64>,
    },
}

impl Success {
    pub fn new(status: StatusCode, header: Header, content: ResponseContent) -> Self {
        Success { status, header: Some(header), etag: None, content }
    }

    pub fn done(header: Header) -> Self {
        Success::new(StatusCode::NO_CONTENT, header, ResponseContent::None)
    }

    /// The key was written.
    pub fn written(header: Header) -> Self {
        Success { etag: Some(header.revision), ..Success::done(header) }
    }

    /// Returns the value of a key, unless the client has cached it or wants only its length.
    pub fn value(header: Header, found: KeyValue, kind: HeaderValue, method: &Method, headers: &Headers) -> Self {
        let etag = found.revisions.modify;
        let (status, content) = if headers.has_etag(etag) {
            (StatusCode::NOT_MODIFIED, ResponseContent::None)
        } else if method == Method::HEAD {
            (StatusCode::OK, ResponseContent::Length(kind, found.value.len()))
        } else {
            (StatusCode::OK, ResponseContent::Whole(kind, found.value))
        };
        Success { status, header: Some(header), etag: Some(etag), content }
    }

    pub fn json(header: Header, value: &impl Serialize) -> Self {
        Success::new(StatusCode::OK, header, ResponseContent::Whole(JSON, fields::line(value).into()))
    }

    /// Like [`Success::json`], for a value that may be large. The encoding is charged to the memory
    /// budget.
    pub fn large_json(header: Header, value: &impl Serialize, client: &ConnectedClient) -> HandlerResult {
        let json = json::encode_json(client.account(), "", value, "\n").ok_or_else(ApiError::evicted)?;
        Ok(Success::new(StatusCode::OK, header, ResponseContent::Whole(JSON, json)))
    }

    pub fn stream(header: Header, kind: HeaderValue, body: ResponseBody) -> Self {
        Success::new(StatusCode::OK, header, ResponseContent::Stream { kind, body, estimated_bytes: None })
    }
}

/// How the responses of an endpoint look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Errors are RFC 9457 problems. Responses have the log position and the store's revision.
    V1,
    /// Errors are plain text. Responses have the log position.
    Short,
    /// Errors are plain text. Responses have the log position only if the result has one.
    Plain,
}

impl Format {
    pub fn success(self, api: &Api, success: Success, mut builder: ResponseBuilder) -> HttpResponse {
        let Success { status, header, etag, content } = success;
        if let Some(header) = header {
            builder = self.with_position(api, header, builder);
        }
        if let Some(revision) = etag {
            builder = builder.revision(revision);
        }
        match content {
            ResponseContent::None => builder.empty(status),
            ResponseContent::Whole(kind, bytes) => builder.content(status, kind, bytes),
            ResponseContent::Length(kind, length) => builder.value_length(kind, length),
            ResponseContent::Stream { kind, body, estimated_bytes: None } => builder.stream(status, kind, body),
            ResponseContent::Stream { kind, body, estimated_bytes: Some(bytes) } => {
                builder.estimated_length(bytes).stream(status, kind, body)
            }
        }
    }

    /// Returns the response to a failed request, with the position that the error has, if any.
    pub fn failure(
        self,
        api: &Api,
        error: &ApiError,
        method: &Method,
        headers: &Headers,
        mut builder: ResponseBuilder,
    ) -> HttpResponse {
        if let Some(&header) = error.header.as_deref() {
            builder = self.with_position(api, header, builder);
        }
        match self {
            Format::V1 => builder.problem(error, !is_read(method), headers.idempotency_key().is_some()),
            Format::Short | Format::Plain => builder.rejection(error),
        }
    }

    fn with_position(self, api: &Api, header: Header, builder: ResponseBuilder) -> ResponseBuilder {
        let builder = builder.raft(header, api.service.leadership().leader);
        if self == Format::V1 { builder.store_revision(header.revision) } else { builder }
    }
}
