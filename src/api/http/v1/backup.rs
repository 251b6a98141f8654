//! `/v1/backup`: a copy of the whole store.

use std::io;

use bytes::Bytes;
use hyper::StatusCode;
use tokio::sync::mpsc;

use super::super::reply::{BYTES, Cut, Stream, StreamSender};
use super::{Content, Outcome, Request, Success};
use crate::api::http::reply::ApiError;
use raftkv_kv::Revisioned;

pub async fn get(request: Request<'_>) -> Outcome {
    request.end()?;
    let Revisioned { header, value: backup } = request.kv.backup().await.map_err(ApiError::read)?;
    let about_bytes = Some(backup.about_bytes);
    let (sender, body) = Stream::new(1);
    tokio::spawn(send(backup.parts(), sender));
    Ok(Success::new(StatusCode::OK, header, Content::Stream { kind: BYTES, body, about_bytes }))
}

/// Sends the file. If it breaks off, the client sees a broken connection.
async fn send(mut parts: mpsc::Receiver<io::Result<Bytes>>, mut sender: StreamSender) {
    while let Some(part) = parts.recv().await {
        let Ok(part) = part else { return sender.abort(Cut("the backup could not be made")) };
        if sender.send_data(part).await.is_err() {
            // The client has left.
            return;
        }
    }
}
