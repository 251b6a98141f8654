//! Sends messages to a peer that has no stream open: one `POST /raft` for each message.

use std::sync::Arc;

use bytes::BytesMut;
use hyper::{Method, StatusCode};

use super::exchange::{PeerResponse, describe_failure, exchange};
use super::frame::encode;
use super::handshake::PIPELINE;
use super::peer::Peer;
use super::shared::Shared;

/// Runs one of a peer's [`PIPELINE_WORKERS`](super::outbox::PIPELINE_WORKERS).
///
/// A failed request loses its message, and the peer is reported as unreachable.
pub async fn run_worker(shared: Arc<Shared>, peer: Arc<Peer>) {
    let mut buffer = BytesMut::new();
    loop {
        let Some((sequence, message)) = peer.outbox.take_for_pipeline() else {
            peer.outbox.pipeline.notified().await;
            continue;
        };
        encode(&mut buffer, shared.identity.boot(), sequence, &message);
        let body = buffer.split().freeze();
        let size_bytes = body.len() as u64;
        let request = shared.identity.request(Method::POST, PIPELINE, peer.id, body);
        let error = match exchange(&shared, &peer, request).await {
            Ok(PeerResponse { response, .. }) if response.status() == StatusCode::NO_CONTENT => {
                peer.counters.sent_bytes.inc_by(size_bytes);
                continue;
            }
            Ok(PeerResponse { response, .. }) => describe_failure(&response),
            Err(error) => error.to_string(),
        };
        peer.record_error(format!("post a message: {error}"));
        shared.record_dropped(&peer, 1);
    }
}
