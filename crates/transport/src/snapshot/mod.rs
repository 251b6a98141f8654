//! Snapshot transfers between members, with `POST /raft/snapshot`.
//!
//! The request body is a frame with the raft message, followed by a snapshot file. The sender
//! serializes the file from its state during the transfer, so it needs no disk. Each side keeps
//! only a few blocks in memory, regardless of the file size. An interrupted transfer is not
//! resumed: the sending node receives an event, and raft starts a new transfer. The file has no size
//! limit of its own, because a member must be able to receive any state that the quota allows.
//!
//! The transport does not know the file's format. The owner of the files implements
//! [`SnapshotFiles`] and verifies each received file before the node uses it.

pub mod progress;

use std::io;
use std::time::Duration;

use hyper::header::HeaderName;
use raftkv_channels::WriteSnapshot;
use raftkv_cluster::LogPosition;

/// The file is produced, sent and written in blocks of this size.
pub const BLOCK_BYTES: usize = 256 << 10;
/// The maximum number of blocks queued between the connection and the file I/O thread.
pub const BLOCKS_QUEUED_MAX: usize = 4;
/// The size limit of the frame that precedes the file. The frame's message has no entries and no
/// snapshot data.
pub const MESSAGE_FRAME_BYTES_MAX: usize = 64 << 10;
/// A transfer fails after this time without progress.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the receiver to verify and sync the file after its last byte.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of concurrent outgoing snapshots, each to a different peer.
pub const SENDING_MAX: usize = 4;
/// The maximum number of concurrent incoming snapshots.
pub const RECEIVING_MAX: usize = 2;

/// The header with [`OutgoingSnapshot::estimated_bytes`].
pub const ESTIMATED_BYTES: HeaderName = HeaderName::from_static("x-raft-snapshot-bytes");

/// A snapshot for a peer. It holds on to a copy of the state until it is written or dropped.
pub struct OutgoingSnapshot {
    /// An estimate of the size, for progress reports.
    pub estimated_bytes: u64,
    /// Writes the whole file. The transport calls it on a thread that may block.
    pub write: WriteSnapshot,
}

/// The snapshot files of a member. The transport calls it on threads that may block.
pub trait SnapshotFiles: Send + Sync + 'static {
    /// Creates a file for a snapshot that a peer sends.
    fn receive(&self) -> io::Result<Box<dyn SnapshotSink>>;
}

/// A snapshot file that is being received.
///
/// Dropping it before [`SnapshotSink::finish`] removes the file.
pub trait SnapshotSink: Send {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Verifies the whole file and makes it durable under its final name. Returns the log position
    /// from its metadata.
    ///
    /// [`io::ErrorKind::InvalidData`] and [`io::ErrorKind::UnexpectedEof`] mean that the file is
    /// corrupt; it is removed. Any other error is a disk error.
    fn finish(self: Box<Self>) -> io::Result<LogPosition>;
}
