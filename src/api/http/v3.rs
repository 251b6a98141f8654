//! `POST /v3/…`: the JSON gateway of etcd.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::Incoming;
use tonic::codegen::tokio_stream::StreamExt;

use super::reply::{HttpResponse, JSON, ResponseBuilder, Stream, TEXT};
use super::{Context, body, grpc};
use crate::api::etcd::{Etcd, gateway};

/// Returns the name of the call that a path has, if it belongs to the gateway. Older clients say
/// `v3beta`.
pub fn call(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

pub async fn answer(context: Context<'_>, call: &str, body: &mut Incoming, reply: ResponseBuilder) -> HttpResponse {
    let Context { api, client, stopping, .. } = context;
    let whole = match body::read(api, body, grpc::REQUEST_BYTES_MAX, grpc::too_large).await {
        Ok(whole) => whole,
        Err(rejection) => return reply.rejection(&rejection),
    };
    let etcd = Etcd::new(api.service.clone(), client.caller, stopping.clone(), client.permits.clone());
    match gateway::answer(&etcd, call, &whole.bytes).await {
        gateway::Answer::Json(status, json) => reply.content(status, JSON, json),
        gateway::Answer::Unknown => reply.content(StatusCode::NOT_FOUND, TEXT, "Not Found\n"),
        gateway::Answer::Lines(mut lines) => {
            let (mut sender, body) = Stream::new(2);
            tokio::spawn(async move {
                while let Some(line) = lines.next().await {
                    // The client may have left.
                    if sender.send_data(Bytes::from(format!("{line}\n"))).await.is_err() {
                        return;
                    }
                }
            });
            reply.stream(StatusCode::OK, JSON, body)
        }
    }
}
