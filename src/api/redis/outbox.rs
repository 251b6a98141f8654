//! Buffers the replies that a client has not read yet. Some clients read no reply until they have
//! sent all their commands.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::api::budget::SMALL_BYTES_MAX;

/// Size of the unread replies of one client.
const CLIENT_BYTES_MAX: usize = 16 << 20;

/// Size of the large unread replies of all clients.
pub const SHARED_BYTES_MAX: usize = 512 << 20;

/// The sending side of a client's reply queue. The semaphores bound it, with one permit per byte.
pub struct Outbox {
    queue: UnboundedSender<Unread>,
    capacity: Arc<Semaphore>,
    shared_capacity: Arc<Semaphore>,
}

/// Encoded replies, which hold their permits until they are written.
pub struct Unread {
    replies: Vec<u8>,
    _permit: OwnedSemaphorePermit,
    _shared_permit: Option<OwnedSemaphorePermit>,
}

impl Outbox {
    pub fn new(shared_capacity: Arc<Semaphore>) -> (Self, UnboundedReceiver<Unread>) {
        let (queue, unread) = mpsc::unbounded_channel();
        (Outbox { queue, capacity: Arc::new(Semaphore::new(CLIENT_BYTES_MAX)), shared_capacity }, unread)
    }

    /// Queues replies, and waits if this client is at its limit.
    ///
    /// Fails at the shared limit, because waiting would keep these replies in memory, too.
    pub async fn send(&self, replies: Vec<u8>) -> io::Result<()> {
        let bytes = replies.len();
        let is_large = CLIENT_BYTES_MAX - self.capacity.available_permits() + bytes > SMALL_BYTES_MAX;
        let shared = is_large.then(|| self.shared_capacity.clone().try_acquire_many_owned(bytes as u32));
        let _shared_permit = shared.transpose().map_err(|_| io::Error::other("too many unread replies"))?;
        let _permit = self.reserve(bytes.min(CLIENT_BYTES_MAX)).await;
        self.queue.send(Unread { replies, _permit, _shared_permit }).map_err(|_| io::ErrorKind::BrokenPipe)?;
        // Under memory pressure, a client must read its replies before its next command runs.
        if is_large && self.shared_capacity.available_permits() < SHARED_BYTES_MAX / 2 {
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
        writer.write_all(&unread.replies).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_replies_of_all_clients_share_a_limit() {
        let shared = Arc::new(Semaphore::new(1 << 20));
        let ((first, mut unread), (second, _unread)) = (Outbox::new(shared.clone()), Outbox::new(shared.clone()));
        let meanwhile = async {
            let large = unread.recv().await;
            assert!(second.send(vec![0; 1 << 20]).await.is_err());
            second.send(b"+OK\r\n".to_vec()).await.expect("small replies are exempt");
            drop(large);
        };
        tokio::join!(first.send(vec![0; 1 << 20]), meanwhile).0.unwrap();
        assert_eq!(shared.available_permits(), 1 << 20);
    }
}
