//! Serves one connection: reads commands and writes replies concurrently.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftkv_net::Connection;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::client::Client;
use super::outbox::{self, Outbox};
use super::resp::{self, BadInput, Frame, Input, Protocol};
use super::{RedisPort, pipeline};
use crate::api::budget::{Charge, SMALL_BYTES_MAX};

/// Size of a read from a client that sends little.
const READ_BYTES: usize = 4 << 10;

/// How long a client may pause inside a command. Between commands, there is no limit.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves a client until it disconnects. After `stopping`, the commands in flight still complete.
pub async fn serve(port: &RedisPort, client: Client, mut connection: Connection, stopping: CancellationToken) {
    let outcome = {
        let (reader, writer) = tokio::io::split(&mut connection);
        let (outbox, unread) = Outbox::new(port.reply_capacity.clone());
        let mut writing = pin!(outbox::write(unread, writer));
        tokio::select! {
            biased;
            failed = &mut writing => failed,
            read = run(port, client, reader, outbox, &stopping) => writing.await.and(read),
        }
    };
    match outcome {
        Ok(()) => connection.linger().await,
        Err(error) => debug!(%error, "client connection closed"),
    }
}

/// Reads commands and runs them.
async fn run(
    RedisPort { api, cursors, .. }: &RedisPort,
    mut client: Client,
    mut reader: ReadHalf<&mut Connection>,
    outbox: Outbox,
    stopping: &CancellationToken,
) -> io::Result<()> {
    let mut charge: Option<Charge<'_>> = None;
    let mut buffer = BytesMut::new();
    let mut read_bytes = READ_BYTES;
    loop {
        let (commands, rest) = take_commands(&mut buffer);
        if !commands.is_empty() && !pipeline::run(api, cursors, &mut client, &outbox, &commands).await? {
            return Ok(());
        }
        drop(commands);
        let needed = match rest {
            Ok(needed) => needed,
            Err(bad) => {
                debug!(caller = %client.caller, "invalid command: {bad}");
                return outbox.send(last_reply(&Frame::error(bad.to_string()))).await;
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
                return outbox.send(last_reply(&Frame::Error(reason.to_owned()))).await;
            }
        } else if charge.take().is_some() {
            // An idle connection would keep the memory of its largest command.
            buffer = BytesMut::from(&buffer[..]);
        }
        while buffer.len() < needed {
            buffer.reserve(read_bytes.max(needed - buffer.len()));
            let spare = buffer.capacity() - buffer.len();
            let read_timeout = if buffer.is_empty() { Duration::MAX } else { READ_TIMEOUT };
            let read = tokio::select! {
                biased;
                // First, because a busy client always has more to read.
                () = stopping.cancelled() => return Ok(()),
                read = timeout(read_timeout, reader.read_buf(&mut buffer)) => read??,
            };
            if read == 0 {
                return Ok(());
            }
            // A client that fills the buffer has more to send.
            read_bytes = if read == spare { SMALL_BYTES_MAX } else { READ_BYTES };
        }
    }
}

fn last_reply(reply: &Frame) -> Vec<u8> {
    let mut bytes = Vec::new();
    reply.write(Protocol::Resp2, &mut bytes);
    bytes
}

/// Takes all complete commands from the buffer. Returns how many bytes the buffer must have before the
/// next one can be complete.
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
