//! A request as its handler sees it.

use std::borrow::Cow;
use std::sync::Arc;

use hyper::body::Body;
use hyper::http::uri::Authority;
use hyper::{Method, Uri};
use raftkv_front_end::Api;
use raftkv_front_end::http::body;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_store::Session;

use super::events::SharedEvents;
use super::headers::Headers;
use super::parameters::{self, Parameters};
use super::pattern::Pattern;
use super::target;

/// The longest body that a request may have if its endpoint needs none.
const IGNORED_BODY_BYTES_MAX: usize = 1024;

/// A request that has passed its endpoint's access rule. It has only the parameters and conditions
/// that the endpoint accepts.
pub struct ApiRequest<'a> {
    pub api: &'a Api,
    pub client: &'a Arc<ConnectedClient>,
    pub kv: Session<'a>,
    pub events: &'a Arc<SharedEvents>,
    pub method: &'a Method,
    pub uri: &'a Uri,
    /// The endpoint's path.
    pub pattern: &'static Pattern,
    pub headers: &'a Headers,
    pub parameters: Parameters<'a>,
    pub body: &'a mut RequestBody,
}

impl<'a> ApiRequest<'a> {
    /// Decodes the key, or the lock's name, with which the path ends.
    pub fn key(&self) -> Result<Cow<'a, [u8]>, ApiError> {
        target::decode_key(self.pattern.rest(self.uri.path()))
    }

    /// Returns the undecoded part of the path that the placeholder `name` stands for.
    pub fn argument(&self, name: &str) -> &'a str {
        self.pattern.argument(self.uri.path(), name).expect("the endpoint's path has this placeholder")
    }

    /// Returns the URL by which the client knows this member, without a path.
    pub fn member_url(&self) -> String {
        let scheme = if self.client.is_tls { "https" } else { "http" };
        let host_header = self.headers.host.as_ref().and_then(|host| host.to_str().ok());
        let host = self.uri.authority().map(Authority::as_str).or(host_header);
        format!("{scheme}://{}", host.unwrap_or("HOST:PORT"))
    }

    /// Rejects a body with a parameter that the URL lacks, because it would have no effect. Other
    /// bodies, such as `{}`, are harmless, and a rejected renewal would cost a client its locks.
    pub async fn reject_body(&mut self) -> Result<(), ApiError> {
        if self.body.is_end_stream() {
            return Ok(());
        }
        let unused = || ApiError::bad_request("this request takes no body; put its parameters into the URL's query");
        let body = body::read(self.client, self.body, IGNORED_BODY_BYTES_MAX, unused).await?;
        let path_id = self.pattern.argument(self.uri.path(), "id");
        for (name, value) in parameters::in_body(&body.bytes) {
            let is_in_path = matches!(&name[..], b"lease" | b"id") && path_id.is_some_and(|id| id.as_bytes() == value);
            if !is_in_path && !self.parameters.contains(&name, &value) {
                return Err(unused());
            }
        }
        Ok(())
    }
}
