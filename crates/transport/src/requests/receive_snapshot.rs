//! Receives a snapshot from a peer. A thread writes the file, a few blocks behind the connection.
//!
//! A leader sends a snapshot to a member that needs entries which the leader has compacted. The
//! request body is one frame with raft's `MsgSnapshot`, followed by the snapshot file.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use raft::eraftpb::{Message, MessageType};
use raftkv_channels as channel;
use raftkv_cluster::LogPosition;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::events::PeerEvent;
use crate::protocol::codec::FrameDecoder;
use crate::protocol::frame::PeerFrame;
use crate::protocol::header::Packet;
use crate::protocol::rejection::RequestError;
use crate::protocol::stream_kind::StreamKind;
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::{
    BLOCK_BYTES, BLOCKS_QUEUED_MAX, ESTIMATED_BYTES, MESSAGE_FRAME_BYTES_MAX, STALL_TIMEOUT, SnapshotFiles,
    SnapshotSink,
};
use crate::state::peer::Peer;
use crate::state::shared::Shared;

type Sink = Box<dyn SnapshotSink>;

/// Receives a snapshot from a verified peer.
///
/// The node receives the `MsgSnapshot` only once the file is verified and durable.
pub async fn receive_snapshot(
    shared: &Arc<Shared>,
    peer: &Peer,
    request: Request<Incoming>,
) -> Result<(), RequestError> {
    let receiving = peer.unless_restarted(receive_file(shared, peer, request));
    let received = match peer.stop.run_until_cancelled(receiving).await {
        Some(Ok(received)) => received,
        Some(Err(_)) => Err(RequestError::Malformed("the sending member restarted during the transfer")),
        // The peer was removed. It learns the reason at its next attempt.
        None => Err(RequestError::Busy),
    };
    if let Err(error) = &received
        && peer.log_throttles.snapshot_rejected.is_due()
    {
        tracing::warn!(peer = peer.id.0, "rejected a snapshot: {error}; the leader will retry");
    }
    received
}

async fn receive_file(shared: &Arc<Shared>, peer: &Peer, request: Request<Incoming>) -> Result<(), RequestError> {
    let estimated_bytes = request.headers().get(ESTIMATED_BYTES).and_then(|bytes| bytes.to_str().ok()?.parse().ok());
    let stall_timeout = shared.tls.timeout_scale.apply(STALL_TIMEOUT);
    let mut body = request.into_body();
    let permit = shared.snapshots_receiving.clone().try_acquire_owned().map_err(|_| RequestError::Busy)?;
    let (frame, rest) = read_frame(&mut body, stall_timeout).await?;
    let message = check_message(shared, peer, frame)?;

    let meter = peer.snapshots.start_receiving(estimated_bytes.unwrap_or(0));
    let (blocks_in, blocks) = mpsc::channel(BLOCKS_QUEUED_MAX);
    let files = shared.snapshot_files.clone();
    let writing = shared.tasks.spawn_blocking(move || write_file(files.as_ref(), blocks));
    // If the writing thread fails, `read_file` returns `Ok` early, and `writing` has the error.
    read_file(rest, body, blocks_in, &meter, stall_timeout).await?;
    let sink = writing.await.map_err(io::Error::other).flatten().map_err(|error| store_error(&error))?;

    // From here on the file may become durable. The node must then receive the message even if the
    // connection breaks, so the rest runs in a task of its own.
    let (reply, finished) = oneshot::channel();
    let owned = shared.clone();
    shared.tasks.spawn(async move {
        let finished = finish_file(&owned, sink, message).await;
        drop((meter, permit));
        channel::respond(reply, finished);
    });
    finished.await.unwrap_or(Err(RequestError::Busy))
}

/// Checks that a frame holds a new `MsgSnapshot` without data, and returns that message.
fn check_message(shared: &Shared, peer: &Peer, frame: PeerFrame) -> Result<Message, RequestError> {
    let Some(Packet { message, .. }) = shared.check_frame(peer, StreamKind::Control, frame)? else {
        return Err(RequestError::Malformed("the snapshot request is a duplicate"));
    };
    if message.get_msg_type() != MessageType::MsgSnapshot || message.get_snapshot().get_metadata().index == 0 {
        return Err(RequestError::Malformed("the raft message has no snapshot metadata"));
    }
    if !message.get_snapshot().data.is_empty() {
        return Err(RequestError::Malformed("the raft message has unexpected inline snapshot data"));
    }
    Ok(message)
}

/// Reads the frame that precedes the file. Also returns the first bytes of the file, if they
/// arrived in the same chunk.
async fn read_frame(body: &mut Incoming, stall_timeout: Duration) -> Result<(PeerFrame, Bytes), RequestError> {
    let mut decoder = FrameDecoder::default();
    let mut read_bytes = 0;
    while read_bytes <= MESSAGE_FRAME_BYTES_MAX {
        let chunk = read_chunk(body, stall_timeout).await?.ok_or(RequestError::Malformed("the body is incomplete"))?;
        read_bytes += chunk.len();
        decoder.push(chunk);
        if let Some(frame) = decoder.next()? {
            return Ok((frame, decoder.rest()));
        }
    }
    Err(RequestError::TooLarge)
}

/// Reads the file and sends it to the writing thread. `rest` is the start of the file, which has
/// arrived together with the frame.
///
/// Body chunks can be as small as a few bytes, so they are collected into blocks. Returns `Ok`
/// early if the thread has exited.
async fn read_file(
    rest: Bytes,
    mut body: Incoming,
    blocks: mpsc::Sender<Bytes>,
    meter: &TransferMeter,
    stall_timeout: Duration,
) -> Result<(), RequestError> {
    let mut block = BytesMut::with_capacity(BLOCK_BYTES);
    let mut chunk = rest;
    loop {
        meter.add(chunk.len() as u64);
        while !chunk.is_empty() {
            let capacity = BLOCK_BYTES - block.len();
            block.extend_from_slice(&chunk.split_to(capacity.min(chunk.len())));
            if block.len() < BLOCK_BYTES {
                break;
            }
            let full = std::mem::replace(&mut block, BytesMut::with_capacity(BLOCK_BYTES));
            if !send_block(&blocks, full).await? {
                return Ok(());
            }
        }
        let Some(next) = read_chunk(&mut body, stall_timeout).await? else { break };
        chunk = next;
    }
    send_block(&blocks, block).await?;
    Ok(())
}

/// Sends a block to the writing thread. Returns `false` if the thread has exited.
///
/// Waits while the channel is full.
async fn send_block(blocks: &mpsc::Sender<Bytes>, block: BytesMut) -> Result<bool, RequestError> {
    match timeout(STALL_TIMEOUT, blocks.send(block.freeze())).await {
        Ok(sent) => Ok(sent.is_ok()),
        Err(_) => Err(RequestError::SnapshotNotStored),
    }
}

/// Returns the next bytes of a body, or `None` at its end.
async fn read_chunk(body: &mut Incoming, stall_timeout: Duration) -> Result<Option<Bytes>, RequestError> {
    let chunk = timeout(stall_timeout, body.into_data_stream().try_next()).await;
    let chunk = chunk.map_err(|_| RequestError::Malformed("timed out reading the body"))?;
    chunk.map_err(|_| RequestError::Malformed("the body is incomplete"))
}

/// Writes blocks to a new file until the channel closes.
///
/// The channel also closes if the transfer fails, which leaves the file incomplete. In that case
/// the sink is dropped unfinished, which removes the file.
fn write_file(files: &dyn SnapshotFiles, mut blocks: mpsc::Receiver<Bytes>) -> io::Result<Sink> {
    let mut sink = files.receive()?;
    while let Some(block) = blocks.blocking_recv() {
        sink.write(&block)?;
    }
    Ok(sink)
}

/// Verifies the file, makes it durable and sends the message to the node.
async fn finish_file(shared: &Shared, sink: Sink, message: Message) -> Result<(), RequestError> {
    let finished = shared.tasks.spawn_blocking(move || sink.finish()).await.map_err(io::Error::other).flatten();
    let LogPosition { index, term } = finished.map_err(|error| store_error(&error))?;
    let metadata = message.get_snapshot().get_metadata();
    if (index, term) != (metadata.index, metadata.term) {
        return Err(RequestError::SnapshotMismatch);
    }
    tracing::info!(peer = message.from, index, term, "received a snapshot");
    shared.events.send(PeerEvent::Snapshot { message }).await;
    Ok(())
}

fn store_error(error: &io::Error) -> RequestError {
    tracing::warn!(%error, "cannot store a received snapshot; the leader will send another one");
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => RequestError::SnapshotCorrupt,
        _ => RequestError::SnapshotNotStored,
    }
}
