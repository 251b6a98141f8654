//! Limits the memory for large answers that a client has not read yet.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Large answers that one connection may leave unread. At this limit, further lists and transactions
/// with reads wait until the client has read one. HTTP/1 has one answer at a time.
pub const LARGE_ANSWERS_MAX: usize = 8;

/// An answer up to this size is small.
pub const SMALL_ANSWER_BYTES_MAX: usize = 64 << 10;

/// The permits of one connection.
#[derive(Debug, Clone)]
pub struct ResponsePermits {
    answers: Arc<Semaphore>,
    /// A client may read a stream slowly, and ask for other answers meanwhile.
    streams: Arc<Semaphore>,
}

impl ResponsePermits {
    pub fn new() -> Self {
        let permits = || Arc::new(Semaphore::new(LARGE_ANSWERS_MAX));
        ResponsePermits { answers: permits(), streams: permits() }
    }

    /// Waits until a large answer may be made for this client.
    pub async fn acquire(&self) -> ResponsePermit {
        ResponsePermit::of(&self.answers).await
    }

    /// Waits until a large answer may be made that the client reads in parts.
    pub async fn acquire_stream(&self) -> ResponsePermit {
        ResponsePermit::of(&self.streams).await
    }
}

/// Permits one answer that may be large. It goes with the answer until the client has read that.
///
/// The extensions of a response must be `Clone`, so it is shared.
#[derive(Debug, Clone)]
pub struct ResponsePermit(#[expect(dead_code, reason = "it ends when it is dropped")] Arc<OwnedSemaphorePermit>);

impl ResponsePermit {
    async fn of(permits: &Arc<Semaphore>) -> Self {
        let permit = permits.clone().acquire_owned().await;
        ResponsePermit(Arc::new(permit.expect("the semaphore is never closed")))
    }
}

/// Returns the body of an answer. A large one keeps its permit until the client has read it.
pub fn body(permit: Option<ResponsePermit>, bytes: Vec<u8>) -> Bytes {
    match permit {
        Some(permit) if bytes.len() > SMALL_ANSWER_BYTES_MAX => Bytes::from_owner(Large { bytes, _permit: permit }),
        _ => bytes.into(),
    }
}

struct Large {
    bytes: Vec<u8>,
    _permit: ResponsePermit,
}

impl AsRef<[u8]> for Large {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
