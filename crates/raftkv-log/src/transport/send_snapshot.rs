//! Sends a snapshot to a peer. A thread reads the file, a few blocks ahead of the connection.

use std::io::{self, Read};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};
use hyper::{Method, StatusCode};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::dial::{Connected, connect, drive};
use super::events::Event;
use super::exchange::{describe_failure, read_response, verify_response};
use super::frame::encode;
use super::handshake::SNAPSHOT;
use super::peer::Peer;
use super::shared::Shared;
use super::snapshot::progress::Meter;
use super::snapshot::{BLOCK_BYTES, BLOCKS_QUEUED_MAX, FILE_BYTES_MAX, MESSAGE_FRAME_BYTES_MAX};

/// The response size limit. An error is one line of text.
const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// Starts to send the snapshot that `message` names.
///
/// The node receives one [`Event::SnapshotSent`], however the transfer ends. Snapshots are not
/// queued: without a free slot, the transfer fails immediately.
pub fn send_snapshot(shared: &Arc<Shared>, peer: Option<Arc<Peer>>, message: Message) {
    assert_eq!(message.get_msg_type(), MessageType::MsgSnapshot, "only a MsgSnapshot comes with a file");
    assert!(message.get_snapshot().data.is_empty(), "the snapshot is in the file, not in the message");
    let slot = Slot::acquire(shared, peer.clone());
    let owned = shared.clone();
    shared.tasks.spawn(async move {
        let shared = owned;
        let result = match slot {
            // Frees the slot. The node may send the next snapshot when it receives the event below.
            Ok(slot) => send_in_slot(&shared, slot, &message).await,
            Err(error) => Err(error.to_owned()),
        };
        let (to, index) = (message.to, message.get_snapshot().get_metadata().index);
        match &result {
            Ok(()) => tracing::info!(peer = to, index, "delivered a snapshot"),
            Err(error) => {
                if peer.is_none_or(|peer| peer.log_throttles.snapshot_not_delivered.is_due()) {
                    tracing::warn!(peer = to, index, error, "a snapshot was not delivered");
                }
            }
        }
        shared.events.send(Event::SnapshotSent { peer: to, delivered: result.is_ok() }).await;
    });
}

/// The permits needed to send a snapshot to a peer.
struct Slot {
    peer: Arc<Peer>,
    _peer_permit: OwnedSemaphorePermit,
    _total_permit: OwnedSemaphorePermit,
}

impl Slot {
    fn acquire(shared: &Shared, peer: Option<Arc<Peer>>) -> Result<Slot, &'static str> {
        let peer = peer.ok_or("the member has no known address")?;
        let permit = peer.snapshots.send_slot.clone().try_acquire_owned();
        let _peer_permit = permit.map_err(|_| "this member is sending another snapshot to the peer")?;
        let permit = shared.snapshots_sending.clone().try_acquire_owned();
        let _total_permit = permit.map_err(|_| "this member is sending too many snapshots to other peers")?;
        Ok(Slot { peer, _peer_permit, _total_permit })
    }
}

async fn send_in_slot(shared: &Shared, slot: Slot, message: &Message) -> Result<(), String> {
    let peer = &slot.peer;
    let sent = peer.connections().run_until_cancelled_owned(send_file(shared, peer, message)).await;
    let sent = sent.unwrap_or_else(|| Err(peer.why_cancelled().to_owned()));
    if let Err(error) = &sent {
        peer.record_error(format!("send a snapshot: {error}"));
    }
    sent
}

async fn send_file(shared: &Shared, peer: &Peer, message: &Message) -> Result<(), String> {
    let (index, term) = (message.get_snapshot().get_metadata().index, message.get_snapshot().get_metadata().term);
    let files = shared.snapshot_files.clone();
    let opened = shared.tasks.spawn_blocking(move || files.open(index, term)).await.map_err(io::Error::other);
    let (total_bytes, file) = opened.flatten().map_err(|error| format!("open the file: {error}"))?;
    if total_bytes > FILE_BYTES_MAX {
        return Err(format!("the file has {total_bytes} bytes, but the limit is {FILE_BYTES_MAX}"));
    }
    if !peer.may_connect() {
        return Err("the peer was unreachable a moment ago".to_owned());
    }
    let (mut sender, connection): Connected<FileBody> =
        connect(&shared.tls, peer).await.map_err(|error| error.to_string())?;
    let mut frame = BytesMut::new();
    encode(&mut frame, shared.identity.boot(), peer.outbox.next_sequence(), message);
    if frame.len() > MESSAGE_FRAME_BYTES_MAX {
        return Err(format!("the message has {} bytes, but the limit is {MESSAGE_FRAME_BYTES_MAX}", frame.len()));
    }
    let (blocks_in, blocks) = mpsc::channel(BLOCKS_QUEUED_MAX);
    // The thread exits when the request body, which owns the receiver, is dropped.
    drop(shared.tasks.spawn_blocking(move || read_file(file, total_bytes, &blocks_in)));
    let meter = peer.snapshots.start_sending(total_bytes);
    let body = FileBody { frame: Some(frame.freeze()), blocks, left_bytes: total_bytes, meter: meter.clone() };
    let request = shared.identity.request_with(Method::POST, SNAPSHOT, peer.id, body);
    let exchanged = drive(connection, async {
        let response = sender.send_request(request).await.map_err(|error| format!("send the file: {error}"))?;
        read_response(response, RESPONSE_BYTES_MAX).await
    });
    let response = tokio::select! {
        biased;
        exchanged = exchanged => exchanged?,
        () = meter.stalled() => return Err("the transfer stalled".to_owned()),
    };
    let verified = verify_response(shared, peer, &response).await;
    verified.map_err(|error| format!("the response is not from the peer: {error}"))?;
    match response.status() {
        StatusCode::NO_CONTENT => Ok(()),
        _ => Err(describe_failure(&response)),
    }
}

/// Reads the file in blocks, until its end or until the receiver of the blocks is dropped.
fn read_file(file: Box<dyn Read + Send>, total_bytes: u64, blocks: &mpsc::Sender<io::Result<Bytes>>) {
    let mut file = file.take(total_bytes);
    loop {
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        let block = match file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block) {
            Ok(0) => return,
            Ok(_) => Ok(Bytes::from(block)),
            Err(error) => Err(error),
        };
        let has_failed = block.is_err();
        if blocks.blocking_send(block).is_err() || has_failed {
            return;
        }
    }
}

/// The body of the request: the frame, then the file.
///
/// It fails if the file is shorter than its stated size.
struct FileBody {
    frame: Option<Bytes>,
    blocks: mpsc::Receiver<io::Result<Bytes>>,
    left_bytes: u64,
    meter: Arc<Meter>,
}

impl Body for FileBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        if let Some(frame) = this.frame.take() {
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        if this.left_bytes == 0 {
            return Poll::Ready(None);
        }
        let block = match ready!(this.blocks.poll_recv(context)) {
            Some(block) => block?,
            None => return Poll::Ready(Some(Err(io::ErrorKind::UnexpectedEof.into()))),
        };
        this.left_bytes -= block.len() as u64;
        this.meter.add(block.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(block))))
    }

    fn is_end_stream(&self) -> bool {
        self.frame.is_none() && self.left_bytes == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.frame.as_ref().map_or(0, |frame| frame.len() as u64) + self.left_bytes)
    }
}
