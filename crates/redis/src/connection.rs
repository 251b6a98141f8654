//! Serves one connection: reads commands and writes replies concurrently.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftkv_api::UNAUTHENTICATED_BYTES_MAX;
use raftkv_budget::Account;
use raftkv_kv::{Error, Pipeline, Requirement};
use raftkv_net::Connection;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::client::{ARGUMENT_BYTES, Client};
use super::errors::error_reply;
use super::outbox::{self, Outbox};
use super::resp::{BadInput, Frame, Input, Parser, Protocol, Replies};
use super::{RedisPort, pipeline};

/// Size of a read from a client that sends little.
const READ_BYTES: usize = 4 << 10;
/// Size of a read from a client that pipelines.
const READ_BYTES_MAX: usize = 64 << 10;

/// Memory for a connection: its task and its queue of replies.
const CONNECTION_BYTES: usize = 14 << 10;

/// [`CONNECTION_BYTES`] covers this many arguments, so a single command needs no charge.
const FREE_ARGUMENTS: usize = 8;

/// The length of a pipeline while memory is short.
const COMMANDS_MIN: usize = 64;

/// How long a client may pause inside a command. Between commands, there is no limit.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves a client until it disconnects. After `stopping`, or when the member has lost its leader,
/// the commands in flight still complete.
pub async fn serve(port: &RedisPort, client: Client, mut connection: Connection, stopping: CancellationToken) {
    let outcome = {
        let (reader, writer) = tokio::io::split(&mut connection);
        let (outbox, unread) = Outbox::new(client.caller.account.clone());
        let mut writing = pin!(outbox::write(unread, writer));
        tokio::select! {
            biased;
            failed = &mut writing => failed,
            read = run(port, client, reader, outbox, &stopping) => writing.await.and(read),
        }
    };
    match outcome {
        Ok(()) => connection.linger().await,
        Err(error) => {
            debug!(%error, "client connection closed");
            if error.kind() == io::ErrorKind::TimedOut {
                connection.discard_unsent();
            }
        }
    }
}

/// Reads commands and runs them.
async fn run(
    port: &RedisPort,
    mut client: Client,
    mut reader: ReadHalf<&mut Connection>,
    outbox: Outbox,
    stopping: &CancellationToken,
) -> io::Result<()> {
    let account = client.caller.account.clone();
    port.api.session(&client.caller).claim_connection();
    let mut charge = account.charge_request();
    charge.resize(CONNECTION_BYTES);
    let (mut parser, mut buffer) = (Parser::default(), BytesMut::new());
    let mut read_bytes = READ_BYTES;
    loop {
        let commands_max = if has_ample_memory(&account) { Pipeline::OPERATIONS_MAX } else { COMMANDS_MIN };
        let (commands, rest) = take_commands(&mut parser, &mut buffer, commands_max);
        if !commands.is_empty() {
            let arguments = commands.iter().map(Vec::len).sum::<usize>().saturating_sub(FREE_ARGUMENTS);
            let received_bytes = charge.bytes();
            charge.resize(received_bytes + arguments * size_of::<Bytes>());
            if let Err(error) = charge.reserve(arguments * (ARGUMENT_BYTES - size_of::<Bytes>())).await {
                return outbox.send(last_reply(&error_reply(Error::from(error).into()))).await;
            }
            if !pipeline::run(port, &mut client, &outbox, &commands).await? {
                return Ok(());
            }
            charge.resize(received_bytes);
        }
        drop(commands);
        let needed = match rest {
            Ok(needed) => needed,
            Err(bad) => {
                debug!(caller = %client.caller, "invalid command: {bad}");
                return outbox.send(last_reply(&Frame::error(bad.to_string()))).await;
            }
        };
        if needed > UNAUTHENTICATED_BYTES_MAX
            && let Err(denied) = port.api.session(&client.caller).authorize(Requirement::User).await
        {
            return outbox.send(last_reply(&error_reply(denied.value.into()))).await;
        }
        // A command is in memory twice: as it arrived, and encoded for the log.
        let held = CONNECTION_BYTES + read_bytes + 2 * needed.max(buffer.len()) + client.memory_bytes();
        if held < charge.bytes() && needed > buffer.len() {
            // An idle connection would keep the memory of its largest command.
            buffer = BytesMut::from(&buffer[..]);
            charge.resize(held);
        } else if let Err(error) = charge.grow(held).await {
            return outbox.send(last_reply(&error_reply(Error::from(error).into()))).await;
        }
        while buffer.len() < needed {
            buffer.reserve(read_bytes.max(needed - buffer.len()));
            let spare = buffer.capacity() - buffer.len();
            let read_timeout = if buffer.is_empty() { Duration::MAX } else { READ_TIMEOUT };
            charge.set_in_transfer(!buffer.is_empty());
            let is_subscribed = !client.subscriptions.is_empty();
            let revoked = async { port.api.session(&client.caller).until_revoked().await };
            let read = tokio::select! {
                biased;
                // First, because a busy client always has more to read.
                () = stopping.cancelled() => return Ok(()),
                () = client.period.ended.cancelled() => return Ok(()),
                denied = revoked, if is_subscribed => return outbox.send(last_reply(&error_reply(denied.into()))).await,
                messages = client.subscriptions.next_messages(&client.sentinel, &account) => {
                    if let Err(denied) = port.api.session(&client.caller).authorize(Requirement::User).await {
                        return outbox.send(last_reply(&error_reply(denied.value.into()))).await;
                    }
                    let mut replies = Replies::default();
                    messages.write(client.protocol, &mut replies);
                    outbox.send(replies).await?;
                    continue;
                }
                read = timeout(read_timeout, reader.read_buf(&mut buffer)) => read??,
            };
            if read == 0 {
                return Ok(());
            }
            // A client that fills the buffer has more to send.
            read_bytes = if read == spare && has_ample_memory(&account) { READ_BYTES_MAX } else { READ_BYTES };
        }
        charge.set_in_transfer(false);
    }
}

/// Returns whether a connection may read and parse in large batches, which take memory without waiting.
fn has_ample_memory(account: &Account) -> bool {
    account.room_bytes() > account.budget().bytes_max() / 2
}

fn last_reply(reply: &Frame) -> Replies {
    let mut bytes = Replies::default();
    reply.write(Protocol::Resp2, &mut bytes);
    bytes
}

/// Takes complete commands from the buffer, up to `commands_max`. Returns how many bytes the buffer
/// must have before the next one can be complete.
fn take_commands(
    parser: &mut Parser,
    buffer: &mut BytesMut,
    commands_max: usize,
) -> (Vec<Vec<Bytes>>, Result<usize, BadInput>) {
    let mut commands = Vec::new();
    while commands.len() < commands_max {
        match parser.read_command(buffer) {
            Ok(Input::Command(command)) => commands.push(command),
            Ok(Input::Partial(needed)) => return (commands, Ok(needed)),
            Err(bad) => return (commands, Err(bad)),
        }
    }
    (commands, Ok(0))
}
