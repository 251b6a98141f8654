//! Resolves host names. A slow name server should only delay a connection, not prevent it.
//!
//! A lookup can take longer than its caller waits: with glibc, a dead first name server costs 5 s.
//! The lookup then finishes in the background, and its answer is cached. If the next lookup is also
//! slow, its caller gets the cached answer. RFC 8767 describes the same for recursive resolvers.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// A lookup that takes longer is slow. Callers should wait longer than this.
const SLOW: Duration = Duration::from_millis(500);
/// The maximum number of cached answers. In a full cache, a new name evicts another.
const NAMES_MAX: usize = 1024;

/// The last answer for each `HOST:PORT`.
static ANSWERS: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());

/// Returns the addresses of `HOST:PORT`. If the name server needs more than 500 ms, this returns its
/// previous answer, or else keeps waiting.
///
/// # Errors
///
/// Fails if the name is unknown, or if the system's resolver gives up.
pub async fn resolve(authority: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = authority.parse() {
        return Ok(vec![address]);
    }
    resolve_with(authority, |name| Ok(name.to_socket_addrs()?.collect())).await
}

async fn resolve_with(
    authority: &str,
    look_up: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let name = authority.to_owned();
    let mut lookup = spawn_blocking(move || look_up(&name).inspect(|addresses| remember(name, addresses)));
    if let Ok(answer) = timeout(SLOW, &mut lookup).await {
        return answer?;
    }
    let previous = ANSWERS.lock().get(authority).cloned();
    match previous {
        Some(addresses) => Ok(addresses),
        None => lookup.await?,
    }
}

fn remember(name: String, addresses: &[SocketAddr]) {
    let mut answers = ANSWERS.lock();
    if answers.len() >= NAMES_MAX && !answers.contains_key(&name) {
        answers.pop_first();
    }
    answers.insert(name, addresses.to_vec());
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn addresses(last_byte: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, last_byte], 9021))]
    }

    /// Returns a lookup that lasts until the test sends its answer.
    fn slow(name: &str) -> (mpsc::Sender<u8>, impl Future<Output = io::Result<Vec<SocketAddr>>>) {
        let (answer, answers) = mpsc::channel();
        (answer, resolve_with(name, move |_| answers.recv().map(addresses).map_err(io::Error::other)))
    }

    #[tokio::test]
    async fn abandoned_lookup_serves_the_next_attempt() {
        let (answer, first) = slow("slow:9021");
        assert!(timeout(2 * SLOW, first).await.is_err(), "there is no earlier answer");
        answer.send(1).unwrap();
        let retries = async {
            loop {
                let (_no_answer, next) = slow("slow:9021");
                if let Ok(found) = timeout(2 * SLOW, next).await {
                    return found.unwrap();
                }
            }
        };
        assert_eq!(timeout(Duration::from_secs(30), retries).await.unwrap(), addresses(1));
    }

    #[tokio::test(start_paused = true)]
    async fn prompt_answer_wins_over_an_earlier_one() {
        for last_byte in [1, 2] {
            let found = resolve_with("moved:9021", move |_| Ok(addresses(last_byte))).await;
            assert_eq!(found.unwrap(), addresses(last_byte));
        }
        assert!(resolve_with("moved:9021", |_| Err(io::ErrorKind::NotFound.into())).await.is_err());
    }
}
