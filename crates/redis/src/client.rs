//! The state of one connection: its settings, watched keys and queued transaction.
//!
//! After `MULTI`, commands collect in a [`MultiQueue`]. `EXEC` takes them, together with the keys
//! from `WATCH`, as a [`Transaction`]. `transaction.rs` runs it.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use raftkv_front_end::Period;
use raftkv_store::{Caller, OPS_MAX};

use super::database::Database;
use super::resp::{ErrorCode, Frame, RespVersion};
use super::sentinel::Sentinel;
use super::subscriptions::Subscriptions;

/// Maximum length of a client name.
const NAME_BYTES_MAX: usize = 256;

/// Maximum size of the queued commands, and of the watched keys. The log accepts no larger
/// transaction.
pub const TRANSACTION_BYTES_MAX: usize = 4 << 20;

/// Maximum number of arguments in a transaction. The longest command for one key has seven:
/// `SET key value NX GET EX 10`.
const ARGUMENTS_MAX: usize = 7 * OPS_MAX;

/// Memory for an argument besides its bytes, with its share of the operation and the result.
pub const ARGUMENT_BYTES: usize = 192;

/// What a connection remembers between commands.
#[derive(Debug)]
pub struct ClientState {
    pub id: u64,
    /// The caller before any `AUTH`, with the login of its certificate. `RESET` returns to it.
    connected: Caller,
    /// The caller with its current login.
    pub caller: Caller,
    pub protocol: RespVersion,
    pub name: Bytes,
    pub database: Database,
    /// The commands since `MULTI`, or `None` outside a transaction.
    pub queue: Option<MultiQueue>,
    pub watched: Watched,
    /// Whether to close the connection: after `QUIT`, or a command rejected for lack of a leader.
    pub has_quit: bool,
    pub sentinel: Arc<Sentinel>,
    /// Whether the first command after the login was `SENTINEL`, or `None` before that command.
    pub is_for_sentinel: Option<bool>,
    /// The span of time, with or without a leader, in which the connection was opened. The
    /// connection closes when that span ends, so the commands of a transaction are either all
    /// served or all rejected.
    pub period: Period,
    pub subscriptions: Subscriptions,
}

impl ClientState {
    pub fn new(id: u64, caller: Caller, database: Database, sentinel: Arc<Sentinel>, period: Period) -> Self {
        ClientState {
            id,
            connected: caller.clone(),
            caller,
            protocol: RespVersion::default(),
            name: Bytes::new(),
            database,
            queue: None,
            watched: Watched::default(),
            has_quit: false,
            sentinel,
            is_for_sentinel: None,
            period,
            subscriptions: Subscriptions::default(),
        }
    }

    /// Logs out, and discards all settings.
    pub fn reset(&mut self) {
        let caller = self.connected.clone();
        *self = ClientState::new(self.id, caller, self.database.reset(), self.sentinel.clone(), self.period.clone());
    }

    /// Returns the server mode for `INFO` and `HELLO`.
    ///
    /// StackExchange.Redis requires `sentinel` from a Sentinel and `standalone` from a master, and
    /// one port is both. The client sends `SENTINEL MASTERS` and `INFO` to both, but it sends
    /// `CLIENT` and `CONFIG` before them only to a master.
    pub fn mode(&self) -> &'static str {
        if self.is_for_sentinel == Some(true) { "sentinel" } else { "standalone" }
    }

    /// Returns the memory used by watched keys, queued commands and subscriptions.
    pub fn memory_bytes(&self) -> usize {
        self.watched.memory_bytes()
            + self.queue.as_ref().map_or(0, MultiQueue::memory_bytes)
            + self.subscriptions.memory_bytes()
    }

    /// Ends `MULTI` and `WATCH`. Returns the commands to run, or `None` without `MULTI`.
    pub fn take_transaction(&mut self) -> Option<Transaction> {
        let queue = self.queue.take()?;
        let watched = mem::take(&mut self.watched);
        Some(Transaction { queue, watched })
    }

    pub fn set_name(&mut self, name: &Bytes) -> Frame {
        if !name.iter().all(u8::is_ascii_graphic) {
            return Frame::error("Client names cannot contain spaces, newlines or special characters.");
        }
        if name.len() > NAME_BYTES_MAX {
            return Frame::unsupported(format!("a client name must have at most {NAME_BYTES_MAX} characters"));
        }
        // A slice would keep the whole command in memory.
        self.name = Bytes::copy_from_slice(name);
        Frame::OK
    }
}

/// The commands after `MULTI`.
#[derive(Debug, Default)]
pub struct MultiQueue {
    /// Each command with the database in which it runs.
    pub commands: Vec<(Database, Vec<Bytes>)>,
    /// The database of the last queued `SELECT`.
    pub selected: Option<Database>,
    /// The number of all arguments, and their bytes.
    arguments: usize,
    bytes: usize,
    /// A command was rejected, so `EXEC` will apply nothing.
    pub is_aborted: bool,
}

/// What `EXEC` runs.
#[derive(Debug)]
pub struct Transaction {
    pub queue: MultiQueue,
    pub watched: Watched,
}

/// The keys that must not change before `EXEC`.
#[derive(Debug, Default)]
pub struct Watched {
    /// Each stored key with its revision at `WATCH`, or 0 if it did not exist.
    pub keys: Vec<(Bytes, u64)>,
    pub bytes: usize,
    /// A `WATCH` has failed, so `EXEC` will apply nothing. The client may not have read the error
    /// yet.
    pub has_failed: bool,
}

impl Watched {
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.keys.len() * ARGUMENT_BYTES
    }
}

impl MultiQueue {
    pub fn memory_bytes(&self) -> usize {
        self.bytes + self.arguments * ARGUMENT_BYTES
    }

    /// Queues a valid command, and returns its reply.
    pub fn add(&mut self, database: Database, arguments: &[Bytes]) -> Result<Frame, Frame> {
        // As in Redis, later commands still get `QUEUED`. `EXEC` will fail, so they are not stored.
        if self.is_aborted {
            return Ok(Frame::Simple("QUEUED"));
        }
        self.arguments += arguments.len();
        self.bytes += arguments.iter().map(Bytes::len).sum::<usize>();
        if self.bytes > TRANSACTION_BYTES_MAX || self.arguments > ARGUMENTS_MAX || self.commands.len() >= OPS_MAX {
            *self = MultiQueue { is_aborted: true, selected: self.selected, ..MultiQueue::default() };
            return Err(too_large_error());
        }
        // A slice would keep the whole read buffer in memory.
        let arguments = arguments.iter().map(|argument| Bytes::copy_from_slice(argument)).collect();
        self.commands.push((database, arguments));
        Ok(Frame::Simple("QUEUED"))
    }
}

pub fn too_large_error() -> Frame {
    let reason = format!("a transaction is limited to {OPS_MAX} keys and {} MiB", TRANSACTION_BYTES_MAX >> 20);
    ErrorCode::ExecAbort.reply(format!("not applied: {reason}"))
}
