//! `/v1/backup`: a copy of the whole store.

use std::io;

use bytes::Bytes;
use raftkv_kv::Revisioned;
use tokio::sync::mpsc;

use super::{HandlerResult, Request, Success};
use crate::api::error::ApiError;
use crate::api::response::{BYTES, Stream, StreamAborted, StreamSender};

pub async fn get(request: Request<'_>) -> HandlerResult {
    request.end()?;
    let Revisioned { header, value: backup } = request.kv.backup().await.map_err(ApiError::read)?;
    let about_bytes = Some(backup.about_bytes);
    let (sender, body) = Stream::new(1);
    tokio::spawn(send(backup.parts(), sender));
    Ok(Success::stream(header, BYTES, body, about_bytes))
}

/// Sends the file. On failure, the client sees a broken connection.
async fn send(mut parts: mpsc::Receiver<io::Result<Bytes>>, mut sender: StreamSender) {
    while let Some(part) = parts.recv().await {
        let Ok(part) = part else { return sender.abort(StreamAborted("the backup failed")) };
        if sender.send_data(part).await.is_err() {
            // The client has disconnected.
            return;
        }
    }
}
