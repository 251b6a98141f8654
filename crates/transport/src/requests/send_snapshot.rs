//! Sends a snapshot to a peer. A thread serializes the state, a few blocks ahead of the connection.
//!
//! A leader sends a snapshot to a member that needs entries which the leader has compacted. The
//! request body is one frame with raft's `MsgSnapshot`, followed by the snapshot file.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::{Method, StatusCode};
use raft::eraftpb::{Message, MessageType};
use raftkv_base::blocking::WriteFn;
use raftkv_channels::WriteSnapshot;
use raftkv_cluster::MemberId;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::connections::dial::{connect, drive, handshake};
use crate::connections::exchange::{describe_failure, read_response, verify_response};
use crate::events::PeerEvent;
use crate::protocol::codec::FrameEncoder;
use crate::protocol::frame::PeerFrame;
use crate::protocol::handshake::SNAPSHOT;
use crate::protocol::rejection::{REJECTION, RequestError};
use crate::snapshot::progress::TransferMeter;
use crate::snapshot::{BLOCK_BYTES, BLOCKS_QUEUED_MAX, ESTIMATED_BYTES, MESSAGE_FRAME_BYTES_MAX, OutgoingSnapshot};
use crate::state::peer::Peer;
use crate::state::shared::Shared;

/// The response size limit. An error is one line of text.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// Starts to send the snapshot that `message` names.
///
/// The node receives one [`PeerEvent::SnapshotSent`], however the transfer ends. Snapshots are not
/// queued: without a free slot, the transfer fails immediately. The transfer also fails when this
/// member loses leadership. The peer would ignore the snapshot, and needs its bandwidth for the
/// next one.
pub fn send_snapshot(shared: &Arc<Shared>, peer: Option<Arc<Peer>>, message: Message, snapshot: OutgoingSnapshot) {
    assert_eq!(message.get_msg_type(), MessageType::MsgSnapshot, "only a MsgSnapshot comes with a file");
    assert!(message.get_snapshot().data.is_empty(), "the snapshot is in the file, not in the message");

    let slot = SendPermits::acquire(shared, peer.clone());
    let mut leader = shared.watch_leader();
    let owned = shared.clone();
    shared.tasks.spawn(async move {
        let shared = owned;
        let result = match slot {
            // `send` frees the slot before the event below is sent, because the node may react to
            // that event by sending the next snapshot.
            Ok(slot) => tokio::select! {
                biased;
                sent = slot.send(&shared, &message, snapshot) => sent,
                _ = leader.changed() => Err("this member is no longer the leader".to_owned()),
            },
            Err(error) => Err(error.to_owned()),
        };

        let to = MemberId(message.to);
        let index = message.get_snapshot().get_metadata().index;
        match &result {
            Ok(()) => tracing::info!(peer = to.0, index, "delivered a snapshot"),
            Err(error) => {
                if peer.is_none_or(|peer| peer.log_throttles.snapshot_not_delivered.is_due()) {
                    tracing::warn!(peer = to.0, index, error, "cannot send a snapshot; the leader will retry");
                }
            }
        }
        shared.events.send(PeerEvent::SnapshotSent { peer: to, delivered: result.is_ok() }).await;
    });
}

/// The permits needed to send a snapshot to a peer.
struct SendPermits {
    peer: Arc<Peer>,
    _peer_permit: OwnedSemaphorePermit,
    _total_permit: OwnedSemaphorePermit,
}

impl SendPermits {
    fn acquire(shared: &Shared, peer: Option<Arc<Peer>>) -> Result<SendPermits, &'static str> {
        let peer = peer.ok_or("the member has no known address")?;
        let permit = peer.snapshots.send_slot.clone().try_acquire_owned();
        let _peer_permit = permit.map_err(|_| "this member is sending another snapshot to the peer")?;
        let permit = shared.snapshots_sending.clone().try_acquire_owned();
        let _total_permit = permit.map_err(|_| "this member is sending too many snapshots to other peers")?;
        Ok(SendPermits { peer, _peer_permit, _total_permit })
    }

    async fn send(self, shared: &Shared, message: &Message, snapshot: OutgoingSnapshot) -> Result<(), String> {
        let peer = &self.peer;
        let sent = peer.connections().run_until_cancelled_owned(send_file(shared, peer, message, snapshot)).await;
        let sent = sent.unwrap_or_else(|| Err(peer.why_cancelled().to_owned()));
        if let Err(error) = &sent {
            peer.record_error(format!("the snapshot request failed: {error}"));
        }
        sent
    }
}

async fn send_file(shared: &Shared, peer: &Peer, message: &Message, snapshot: OutgoingSnapshot) -> Result<(), String> {
    if !peer.may_connect() {
        return Err("the peer was unreachable a moment ago".to_owned());
    }
    let connected = async { handshake(connect(&shared.tls, peer).await?).await };
    let (mut sender, connection) = connected.await.map_err(|error| error.to_string())?;

    let mut frame = BytesMut::new();
    let (boot, sequence) = (shared.identity.boot(), peer.outbox.next_sequence());
    let packet = message.clone().into();
    FrameEncoder::default().encode(&mut frame, PeerFrame { boot, sequence, other_sequence: 0, packet });
    if frame.len() > MESSAGE_FRAME_BYTES_MAX {
        return Err(format!("the message has {} bytes, but the limit is {MESSAGE_FRAME_BYTES_MAX}", frame.len()));
    }

    let (blocks_in, blocks) = mpsc::channel(BLOCKS_QUEUED_MAX);
    // The thread exits when the request body, which owns the receiver, is dropped.
    drop(shared.tasks.spawn_blocking(move || write_blocks(snapshot.write, blocks_in)));
    let meter = peer.snapshots.start_sending(snapshot.estimated_bytes);
    let parts = stream::iter([Ok(frame.freeze())]).chain(metered(blocks, meter.clone()));
    let body = StreamBody::new(parts.map_ok(Frame::data));
    let mut request = shared.identity.request_with(Method::POST, SNAPSHOT, peer.id, body);
    request.headers_mut().insert(ESTIMATED_BYTES, snapshot.estimated_bytes.into());
    peer.adapt_request(request.headers_mut());

    let exchanged = drive(connection, async {
        let response =
            sender.send_request(request).await.map_err(|error| format!("cannot send the snapshot data: {error}"))?;
        read_response(response, RESPONSE_BYTES_MAX).await
    });
    let response = tokio::select! {
        biased;
        exchanged = peer.unless_restarted(exchanged) => exchanged??,
        () = meter.stalled(shared.tls.timeout_scale) => return Err("the transfer stalled".to_owned()),
    };

    let verified = verify_response(shared, peer, &response).await;
    verified.map_err(|error| format!("the response is not from the expected peer: {error}"))?;
    if response.headers().get(REJECTION).is_some_and(|code| code == RequestError::SnapshotCorrupt.code()) {
        shared.events.send(PeerEvent::SnapshotRejected).await;
    }
    match response.status() {
        StatusCode::NO_CONTENT => Ok(()),
        _ => Err(describe_failure(&response)),
    }
}

/// Serializes the snapshot file into blocks. Stops early if the channel's receiver is dropped.
fn write_blocks(write: WriteSnapshot, blocks: mpsc::Sender<io::Result<Bytes>>) {
    // A write waits while the queue to the connection is full.
    let enqueue = WriteFn(|bytes| {
        let block = &bytes[..bytes.len().min(BLOCK_BYTES)];
        blocks.blocking_send(Ok(Bytes::copy_from_slice(block))).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(block.len())
    });
    let mut out = BufWriter::with_capacity(BLOCK_BYTES, enqueue);
    if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
        // Abort the request. Sending fails only if the transfer has already ended.
        blocks.blocking_send(Err(error)).ok();
    }
}

/// Returns the blocks of the file, and records their progress.
fn metered(
    mut blocks: mpsc::Receiver<io::Result<Bytes>>,
    meter: Arc<TransferMeter>,
) -> impl Stream<Item = io::Result<Bytes>> {
    stream::poll_fn(move |context| {
        let block = ready!(blocks.poll_recv(context)).transpose()?;
        match &block {
            Some(block) => meter.add(block.len() as u64),
            None => meter.complete(),
        }
        Poll::Ready(block.map(Ok))
    })
}
