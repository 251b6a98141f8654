//! Serves one connection: reads commands and writes replies concurrently.
//!
//! The reading side repeats three steps: run the complete commands in the buffer, reserve memory
//! for the next command, and receive its bytes. Replies go through the [`ReplyOutbox`], from which
//! the writing side sends them.
//!
//! The connection's *charge* is the memory that it holds in the budget of all clients. `resize`
//! changes it at once, while `grow` and `reserve` may wait for memory, or fail.

use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftkv_front_end::UNAUTHENTICATED_BYTES_MAX;
use raftkv_memory_budget::{Account, Charge, OverBudget};
use raftkv_net::Connection;
use raftkv_store::{Error, Pipeline, Requirement};
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::client::{ARGUMENT_BYTES, ClientState};
use super::errors::error_reply;
use super::outbox::{self, ReplyOutbox};
use super::resp::{BadInput, Frame, Input, Parser, Replies, RespVersion};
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
const LOW_MEMORY_COMMANDS_MAX: usize = 64;

/// How long a client may pause inside a command. Between commands, there is no limit.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves a client until it disconnects. After `stopping`, or when the member has lost its leader,
/// the commands in flight still complete.
pub async fn serve(port: &RedisPort, client: ClientState, mut connection: Connection, stopping: CancellationToken) {
    let outcome = {
        let (reader, writer) = tokio::io::split(&mut connection);
        let (outbox, unread) = ReplyOutbox::new(client.caller.account.clone());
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
    mut client: ClientState,
    mut reader: ReadHalf<&mut Connection>,
    outbox: ReplyOutbox,
    stopping: &CancellationToken,
) -> io::Result<()> {
    let account = client.caller.account.clone();
    port.api.session(&client.caller).assign_connection_to_user();
    let mut charge = account.charge_request();
    charge.resize(CONNECTION_BYTES);
    let mut parser = Parser::default();
    let mut buffer = BytesMut::new();
    let mut read_bytes = READ_BYTES;
    loop {
        // 1. Run the commands that are complete.
        let received_bytes = charge.bytes();
        let mut commands_max = Pipeline::OPERATIONS_MAX;
        let mut reserved_arguments = FREE_ARGUMENTS;
        if !has_ample_memory(&account) {
            // Wait before parsing. Parsed arguments take several times the memory of their bytes,
            // and hundreds of connections may be waiting.
            commands_max = LOW_MEMORY_COMMANDS_MAX;
            reserved_arguments = parser.estimate_arguments(&buffer, READ_BYTES).max(FREE_ARGUMENTS);
            if let Err(error) = charge.reserve((reserved_arguments - FREE_ARGUMENTS) * ARGUMENT_BYTES).await {
                return send_last_error(&outbox, error).await;
            }
        }
        let (commands, rest) = take_commands(&mut parser, &mut buffer, commands_max);
        if !commands.is_empty() {
            if let Err(error) = reserve_arguments(&mut charge, &commands, reserved_arguments).await {
                return send_last_error(&outbox, error).await;
            }
            let stays_open = pipeline::run(port, &mut client, &outbox, &commands).await?;
            if !stays_open {
                return Ok(());
            }
        }
        charge.resize(received_bytes);
        drop(commands);

        // 2. Reserve the memory for the next command. A large one needs a login.
        let needed_bytes = match rest {
            Ok(needed_bytes) => needed_bytes,
            Err(bad) => {
                debug!(caller = %client.caller, "invalid command: {bad}");
                return outbox.send(last_reply(&bad.reply())).await;
            }
        };
        if needed_bytes > UNAUTHENTICATED_BYTES_MAX
            && let Err(denied) = port.api.session(&client.caller).authorize(Requirement::User).await
        {
            return send_last_error(&outbox, denied).await;
        }
        // A command is in memory twice: as it arrived, and encoded for the log.
        let held_bytes = CONNECTION_BYTES + read_bytes + 2 * needed_bytes.max(buffer.len()) + client.memory_bytes();
        // `needed_bytes > buffer.len()` means that step 3 will wait for the client.
        if held_bytes < charge.bytes() && needed_bytes > buffer.len() {
            // Shrink the buffer, or an idle connection would keep the memory of its largest
            // command.
            buffer = BytesMut::from(&buffer[..]);
            charge.resize(held_bytes);
        } else if let Err(error) = charge.grow(held_bytes).await {
            return send_last_error(&outbox, error).await;
        }

        // 3. Receive its bytes. Meanwhile, a subscriber gets its messages.
        while buffer.len() < needed_bytes {
            buffer.reserve(read_bytes.max(needed_bytes - buffer.len()));
            let free_bytes = buffer.capacity() - buffer.len();
            let read_timeout = if buffer.is_empty() { Duration::MAX } else { READ_TIMEOUT };
            // Inside a command, the client must keep up a minimum transfer rate.
            charge.set_in_transfer(!buffer.is_empty());
            let is_subscribed = !client.subscriptions.is_empty();
            let revoked = async { port.api.session(&client.caller).until_revoked().await };
            let read = tokio::select! {
                biased;
                // First, because a busy client always has more to read.
                () = stopping.cancelled() => return Ok(()),
                () = client.period.ended.cancelled() => return Ok(()),
                denied = revoked, if is_subscribed => return send_last_error(&outbox, denied).await,
                messages = client.subscriptions.next_messages(&client.sentinel, &account) => {
                    if let Err(denied) = port.api.session(&client.caller).authorize(Requirement::User).await {
                        return send_last_error(&outbox, denied).await;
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
            read_bytes = if read == free_bytes && has_ample_memory(&account) { READ_BYTES_MAX } else { READ_BYTES };
        }
        charge.set_in_transfer(false);
    }
}

/// Charges the parsed arguments beyond those that are `reserved`, and waits for the memory of their
/// operations and results.
async fn reserve_arguments(charge: &mut Charge, commands: &[Vec<Bytes>], reserved: usize) -> Result<(), OverBudget> {
    let arguments = commands.iter().map(Vec::len).sum::<usize>().saturating_sub(reserved);
    charge.resize(charge.bytes() + arguments * size_of::<Bytes>());
    // A command with more arguments is either split or rejected.
    let operations: usize = commands.iter().map(|command| command.len().min(pipeline::ATOMIC_ARGUMENTS_MAX)).sum();
    charge.reserve(operations.saturating_sub(reserved) * (ARGUMENT_BYTES - size_of::<Bytes>())).await
}

/// Sends the error with which the connection ends.
async fn send_last_error(outbox: &ReplyOutbox, error: impl Into<Error>) -> io::Result<()> {
    let error: Error = error.into();
    outbox.send(last_reply(&error_reply(error.into()))).await
}

/// Returns whether a connection may read and parse in large batches, which take memory without
/// waiting.
fn has_ample_memory(account: &Account) -> bool {
    account.room_bytes() > account.budget().bytes_max() / 2
}

/// Encodes the error before a disconnect. Errors are the same in RESP2 and RESP3.
fn last_reply(reply: &Frame) -> Replies {
    let mut bytes = Replies::default();
    reply.write(RespVersion::Resp2, &mut bytes);
    bytes
}

/// Takes complete commands from the buffer, up to `commands_max`. Returns how many bytes the buffer
/// must have before the next one can be complete, or 0 if it stopped at `commands_max`.
fn take_commands(
    parser: &mut Parser,
    buffer: &mut BytesMut,
    commands_max: usize,
) -> (Vec<Vec<Bytes>>, Result<usize, BadInput>) {
    let mut commands = Vec::new();
    while commands.len() < commands_max {
        match parser.read_command(buffer) {
            Ok(Input::Command(command)) => commands.push(command),
            Ok(Input::Partial(needed_bytes)) => return (commands, Ok(needed_bytes)),
            Err(bad) => return (commands, Err(bad)),
        }
    }
    (commands, Ok(0))
}
