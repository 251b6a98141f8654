//! Limits the memory for large responses that a client has not read yet.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Large responses that one connection may leave unread. At this limit, lists and transactions with
/// reads wait until the client has read one. HTTP/1 has one response at a time.
pub const LARGE_RESPONSES_MAX: usize = 8;

/// A response up to this size needs no permit.
pub const SMALL_RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The permits of one connection.
#[derive(Debug, Clone)]
pub struct ResponsePermits {
    responses: Arc<Semaphore>,
    /// Separate, because a client may read a stream slowly while it makes other calls.
    streams: Arc<Semaphore>,
}

impl ResponsePermits {
    pub fn new() -> Self {
        let permits = || Arc::new(Semaphore::new(LARGE_RESPONSES_MAX));
        ResponsePermits { responses: permits(), streams: permits() }
    }

    /// Waits for a permit to build a large response.
    pub async fn acquire(&self) -> ResponsePermit {
        ResponsePermit::of(&self.responses).await
    }

    /// Waits for a permit to stream a large response.
    pub async fn acquire_stream(&self) -> ResponsePermit {
        ResponsePermit::of(&self.streams).await
    }
}

/// Permits one large response, and is held until the client has read it.
///
/// It is shared because response extensions must be `Clone`.
#[derive(Debug, Clone)]
pub struct ResponsePermit(#[expect(dead_code, reason = "released on drop")] Arc<OwnedSemaphorePermit>);

impl ResponsePermit {
    async fn of(permits: &Arc<Semaphore>) -> Self {
        let permit = permits.clone().acquire_owned().await;
        ResponsePermit(Arc::new(permit.expect("the semaphore is never closed")))
    }
}

/// Returns a response body. A large one keeps its permit until the client has read it.
pub fn body(permit: Option<ResponsePermit>, bytes: Vec<u8>) -> Bytes {
    match permit {
        Some(permit) if bytes.len() > SMALL_RESPONSE_BYTES_MAX => Bytes::from_owner(Large { bytes, _permit: permit }),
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
