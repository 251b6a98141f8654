//! A request as its handler sees it.

use std::borrow::Cow;
use std::sync::Arc;

use hyper::http::uri::Authority;
use hyper::{Method, Uri};
use raftkv_front_end::Api;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::http::error::ApiError;
use raftkv_front_end::http::request_body::RequestBody;
use raftkv_store::Session;

use super::events::SharedEvents;
use super::headers::Headers;
use super::parameters::Parameters;
use super::pattern::Pattern;
use super::target;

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
}
