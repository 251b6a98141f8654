//! `POST /v3/…`: serves etcd's JSON gateway over HTTP.

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::{Method, StatusCode};
use tonic::codegen::tokio_stream::StreamExt;

use super::gateway::{self, GatewayResponse};
use super::{Etcd, grpc};
use crate::api::body;
use crate::api::client::Client;
use crate::api::response::{HttpResponse, JSON, ResponseBuilder, Stream, TEXT};

/// Returns the gateway call that a request names, if any. Older clients use `v3beta`.
pub fn call<'a>(method: &Method, path: &'a str) -> Option<&'a str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/")).filter(|_| method == Method::POST)
}

pub async fn respond(client: &Client, call: &str, body: &mut Incoming, builder: ResponseBuilder) -> HttpResponse {
    let whole = match body::read(&client.api, body, grpc::REQUEST_BYTES_MAX, grpc::too_large).await {
        Ok(whole) => whole,
        Err(rejection) => return builder.rejection(&rejection),
    };
    match gateway::respond(&Etcd::new(client), call, &whole.bytes).await {
        GatewayResponse::Json(status, json) => builder.content(status, JSON, json),
        GatewayResponse::Unknown => builder.content(StatusCode::NOT_FOUND, TEXT, "Not Found\n"),
        GatewayResponse::Lines(mut lines) => {
            let (mut sender, body) = Stream::new(2);
            tokio::spawn(async move {
                while let Some(line) = lines.next().await {
                    // The client may have disconnected.
                    if sender.send_data(Bytes::from(format!("{line}\n"))).await.is_err() {
                        return;
                    }
                }
            });
            builder.stream(StatusCode::OK, JSON, body)
        }
    }
}
