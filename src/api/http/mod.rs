//! The HTTP front end.
//!
//! ```text
//! raftexample.rs  PUT, GET /{key}          target.rs      the path: a key or a service
//! v1/             everything under /v1     parameters.rs  the query string
//! ops.rs          /metrics, /readyz, …     headers.rs     preconditions and idempotency keys
//! ```

#[cfg(any(test, fuzzing))]
#[path = "../../../fuzz/properties/api.rs"]
pub mod fuzzing;
mod headers;
mod ops;
mod parameters;
mod raftexample;
mod target;
mod v1;

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::{Method, Uri};

pub(super) use self::headers::Headers;
use self::target::Route;
pub(super) use self::v1::SharedEvents;
use super::client::Client;
use super::response::{HttpResponse, ResponseBuilder};

/// A request before it is routed.
pub struct HttpRequest<'a> {
    client: &'a Arc<Client>,
    method: &'a Method,
    uri: &'a Uri,
    headers: Headers,
    body: &'a mut Incoming,
}

/// Calls the handler for the request's path.
pub(super) async fn respond(
    client: &Arc<Client>,
    events: &Arc<SharedEvents>,
    method: &Method,
    uri: &Uri,
    headers: Headers,
    body: &mut Incoming,
    builder: ResponseBuilder,
) -> HttpResponse {
    // Matched before decoding, so that escapes in a key cannot change the route.
    if uri.path().starts_with(v1::PREFIX) {
        return v1::respond(HttpRequest { client, method, uri, headers, body }, events, builder).await;
    }
    let key = match target::key(uri) {
        Ok(key) => key,
        Err(rejection) => return raftexample::reject(&client.api, method, builder, rejection),
    };
    match Route::of(&key) {
        Route::Key => raftexample::respond(HttpRequest { client, method, uri, headers, body }, &key, builder).await,
        Route::Service(service) => {
            ops::respond(&client.api, method, Some(service), uri.query(), &headers, builder).await
        }
        Route::Reserved => ops::respond(&client.api, method, None, None, &headers, builder).await,
    }
}
