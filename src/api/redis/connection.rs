//! One connection: reads what the client sends, and runs the commands in it.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftkv_net::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::client::Client;
use super::resp::{self, BadInput, Frame, Input, Protocol};
use super::{ANSWERS_BYTES_MAX, Api, pipeline};
use crate::api::budget::{Charge, SMALL_BYTES_MAX};
use raftkv_kv::Caller;

/// Bytes that are read at once from a client that sends little.
const READ_BYTES: usize = 4 << 10;

/// How long a client may pause inside a command. Between commands, there is no limit.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Bytes of answers that one client has not taken yet.
const UNREAD_BYTES_MAX: usize = 16 << 20;

/// Serves a client until it leaves, or until `stopping` and the end of the commands in flight.
pub async fn serve(api: &Api, id: u64, mut connection: Connection, stopping: CancellationToken) {
    let Ok(address) = connection.peer_addr() else { return };
    let outcome = serve_halves(api, id, address, &mut connection, &stopping).await;
    match outcome {
        Ok(()) => connection.linger().await,
        Err(error) => debug!(%error, "a client's connection ended"),
    }
}

/// Reads commands and writes answers at the same time.
async fn serve_halves(
    api: &Api,
    id: u64,
    address: SocketAddr,
    connection: &mut Connection,
    stopping: &CancellationToken,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(connection);
    let (queue, answers) = mpsc::unbounded_channel();
    let room = Arc::new(Semaphore::new(UNREAD_BYTES_MAX));
    let outbox = Outbox { queue, room, shared_room: api.answers.clone() };
    let mut writing = pin!(write(answers, writer));
    tokio::select! {
        biased;
        // It goes on until all answers are written, or until the client does not take them.
        failed = &mut writing => failed,
        read = run(api, id, address, reader, outbox, stopping) => writing.await.and(read),
    }
}

/// The answers on their way to a client.
pub struct Outbox {
    queue: UnboundedSender<Unread>,
    /// One permit for each byte that may wait for this client, and for all clients together.
    room: Arc<Semaphore>,
    shared_room: Arc<Semaphore>,
}

/// Answers, and the room that they take until they are written.
struct Unread {
    answers: Vec<u8>,
    _room: OwnedSemaphorePermit,
    _shared_room: Option<OwnedSemaphorePermit>,
}

impl Outbox {
    /// Sends answers. This waits only if the client has left too many of them. Some clients take
    /// none before they have sent all their commands.
    ///
    /// Fails if all clients together have left too many. To wait for them would keep these answers in
    /// memory, too.
    pub async fn send(&self, answers: Vec<u8>) -> io::Result<()> {
        let bytes = answers.len();
        let is_charged = UNREAD_BYTES_MAX - self.room.available_permits() + bytes > SMALL_BYTES_MAX;
        let shared_room = is_charged.then(|| self.shared_room.clone().try_acquire_many_owned(bytes as u32));
        let _shared_room =
            shared_room.transpose().map_err(|_| io::Error::other("too many answers wait for clients"))?;
        let _room = self.take_room(bytes.min(UNREAD_BYTES_MAX)).await;
        self.queue.send(Unread { answers, _room, _shared_room }).map_err(|_| io::ErrorKind::BrokenPipe)?;
        // While room is short, a client takes its answers before its next command runs.
        if is_charged && self.shared_room.available_permits() < ANSWERS_BYTES_MAX / 2 {
            drop(self.take_room(UNREAD_BYTES_MAX).await);
        }
        Ok(())
    }

    async fn take_room(&self, bytes: usize) -> OwnedSemaphorePermit {
        self.room.clone().acquire_many_owned(bytes as u32).await.expect("the semaphore is never closed")
    }
}

/// Writes answers until there are no more, or until the client has taken nothing for too long.
async fn write(mut queue: UnboundedReceiver<Unread>, mut writer: WriteHalf<&mut Connection>) -> io::Result<()> {
    while let Some(unread) = queue.recv().await {
        writer.write_all(&unread.answers).await?;
    }
    Ok(())
}

/// Reads commands and runs them.
async fn run(
    api: &Api,
    id: u64,
    address: SocketAddr,
    mut reader: ReadHalf<&mut Connection>,
    outbox: Outbox,
    stopping: &CancellationToken,
) -> io::Result<()> {
    let caller = Caller { protocol: "the Redis protocol", address };
    let mut client = Client::new(id);
    let mut charge: Option<Charge<'_>> = None;
    let mut buffer = BytesMut::new();
    let mut read_bytes = READ_BYTES;
    loop {
        let (commands, rest) = take_commands(&mut buffer);
        if !commands.is_empty() && !pipeline::run(api, &caller, &mut client, &outbox, &commands).await? {
            return Ok(());
        }
        drop(commands);
        let needed = match rest {
            Ok(needed) => needed,
            Err(bad) => {
                debug!(%caller, "bytes that are no command: {bad}");
                return outbox.send(last_answer(&Frame::error(bad.to_string()))).await;
            }
        };
        let held = needed + client.memory_bytes();
        if held > SMALL_BYTES_MAX {
            charge = match charge.take() {
                Some(charge) => charge.raise(held),
                None => api.requests.take(held),
            };
            if charge.is_none() {
                let reason = "TRYAGAIN not applied: too many bytes of commands in flight";
                return outbox.send(last_answer(&Frame::Error(reason.to_owned()))).await;
            }
        } else if charge.take().is_some() {
            // An idle connection would keep the memory of its largest command.
            buffer = BytesMut::from(&buffer[..]);
        }
        while buffer.len() < needed {
            buffer.reserve(read_bytes.max(needed - buffer.len()));
            let room = buffer.capacity() - buffer.len();
            let pause_max = if buffer.is_empty() { Duration::MAX } else { PAUSE_MAX };
            let read = tokio::select! {
                biased;
                // First, because a busy client always has more to read.
                () = stopping.cancelled() => return Ok(()),
                read = timeout(pause_max, reader.read_buf(&mut buffer)) => read??,
            };
            if read == 0 {
                return Ok(());
            }
            // A client that fills the buffer has more to send.
            read_bytes = if read == room { SMALL_BYTES_MAX } else { READ_BYTES };
        }
    }
}

fn last_answer(answer: &Frame) -> Vec<u8> {
    let mut bytes = Vec::new();
    answer.write(Protocol::Resp2, &mut bytes);
    bytes
}

/// Takes all whole commands from the buffer. Returns how many bytes the buffer must have before the
/// next one can be whole.
fn take_commands(buffer: &mut BytesMut) -> (Vec<Vec<Bytes>>, Result<usize, BadInput>) {
    let mut commands = Vec::new();
    loop {
        match resp::read_command(buffer) {
            Ok(Input::Command(command)) => commands.push(command),
            Ok(Input::Partial(needed)) => return (commands, Ok(needed)),
            Err(bad) => return (commands, Err(bad)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_answers_of_all_clients_share_a_limit() {
        let shared_room = Arc::new(Semaphore::new(1 << 20));
        let connect = || {
            let (queue, unread) = mpsc::unbounded_channel();
            let room = Arc::new(Semaphore::new(UNREAD_BYTES_MAX));
            (Outbox { queue, room, shared_room: shared_room.clone() }, unread)
        };
        let ((first, mut unread), (second, _unread)) = (connect(), connect());
        let meanwhile = async {
            let large = unread.recv().await;
            assert!(second.send(vec![0; 1 << 20]).await.is_err());
            second.send(b"+OK\r\n".to_vec()).await.expect("small answers go on");
            drop(large);
        };
        tokio::join!(first.send(vec![0; 1 << 20]), meanwhile).0.unwrap();
        assert_eq!(shared_room.available_permits(), 1 << 20);
    }
}
