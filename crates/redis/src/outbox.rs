//! Buffers the replies that a client has not read yet. Some clients read no reply until they have
//! sent all their commands.

use std::io;
use std::sync::Arc;

use raftkv_memory_budget::{Account, Charge};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::resp::Replies;

/// With this many bytes of unread replies, a client's next command waits.
const CLIENT_BYTES_MAX: usize = 16 << 20;

/// Memory for queued replies besides their bytes.
const OVERHEAD_BYTES: usize = 256;

/// The sending side of a client's reply queue. The semaphore bounds it, with one permit per byte.
pub struct ReplyOutbox {
    queue: UnboundedSender<Unread>,
    capacity: Arc<Semaphore>,
    account: Account,
}

/// Encoded replies. They count toward the client's limit and the memory budget until they are
/// written.
pub struct Unread {
    replies: Replies,
    _permit: OwnedSemaphorePermit,
    _charge: Charge,
}

impl ReplyOutbox {
    pub fn new(account: Account) -> (Self, UnboundedReceiver<Unread>) {
        let (queue, unread) = mpsc::unbounded_channel();
        (ReplyOutbox { queue, capacity: Arc::new(Semaphore::new(CLIENT_BYTES_MAX)), account }, unread)
    }

    /// Queues replies, and waits if this client is at its limit.
    pub async fn send(&self, replies: Replies) -> io::Result<()> {
        let bytes = replies.len() + OVERHEAD_BYTES;
        let _charge = self.account.charge_unsent(bytes);
        // Replies above the limit take all permits. Asking for more would wait forever.
        let _permit = self.reserve(bytes.min(CLIENT_BYTES_MAX)).await;
        self.queue.send(Unread { replies, _permit, _charge }).map_err(|_| io::ErrorKind::BrokenPipe)?;

        // Under memory pressure, a client must read its replies before its next command runs.
        let unread_bytes = CLIENT_BYTES_MAX - self.capacity.available_permits();
        if !self.account.has_space(unread_bytes) {
            // All permits are free only once the queue is empty.
            drop(self.reserve(CLIENT_BYTES_MAX).await);
        }
        Ok(())
    }

    async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        self.capacity.clone().acquire_many_owned(bytes as u32).await.expect("the semaphore is never closed")
    }
}

/// Writes replies until the outbox is dropped or the connection's write timeout expires.
pub async fn write(mut queue: UnboundedReceiver<Unread>, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
    while let Some(unread) = queue.recv().await {
        for chunk in unread.replies.chunks() {
            writer.write_all(chunk).await?;
        }
        writer.flush().await?;
    }
    Ok(())
}
