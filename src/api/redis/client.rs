//! What a connection knows about its client, and the commands that are only about that.

use bytes::Bytes;

use super::plan::{integer, is, syntax_error};
use super::resp::{Frame, Protocol};
use super::transaction::{Queue, Watched};

/// Bytes of the name that a client gives itself.
const NAME_BYTES_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Client {
    pub id: u64,
    pub protocol: Protocol,
    pub name: Bytes,
    /// The commands since `MULTI`.
    pub queue: Option<Queue>,
    pub watched: Watched,
    /// The client has sent `QUIT`.
    pub is_leaving: bool,
}

impl Client {
    pub fn new(id: u64) -> Self {
        Client { id, ..Client::default() }
    }

    /// Returns the memory that the watched keys and the commands since `MULTI` take.
    pub fn memory_bytes(&self) -> usize {
        self.watched.memory_bytes() + self.queue.as_ref().map_or(0, Queue::memory_bytes)
    }

    fn set_name(&mut self, name: &Bytes) -> Frame {
        if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
            return Frame::error("a client's name has up to 256 printable characters and no spaces");
        }
        // A slice would keep the whole command in memory.
        self.name = Bytes::copy_from_slice(name);
        Frame::OK
    }
}

pub fn auth(_: &mut Client, _: &[Bytes]) -> Frame {
    // ioredis goes on if it finds the words "without any password configured for the default user".
    Frame::error("raftkv runs without any password configured for the default user; connect without one")
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`
pub fn hello(client: &mut Client, arguments: &[Bytes]) -> Frame {
    let mut protocol = client.protocol;
    if let Some(version) = arguments.get(1) {
        protocol = match &version[..] {
            b"2" => Protocol::Resp2,
            b"3" => Protocol::Resp3,
            _ => return Frame::Error("NOPROTO unsupported protocol version".to_owned()),
        };
    }
    let mut options = arguments.iter().skip(2);
    while let Some(option) = options.next() {
        let answer = match options.next() {
            Some(name) if is(option, "SETNAME") => client.set_name(name),
            Some(_) if is(option, "AUTH") => auth(client, arguments),
            _ => syntax_error(),
        };
        if answer != Frame::OK {
            return answer;
        }
    }
    client.protocol = protocol;
    let version = if protocol == Protocol::Resp3 { 3 } else { 2 };
    let facts = [
        ("server", Frame::text("redis")),
        ("version", Frame::text(super::about::REDIS_VERSION)),
        ("proto", Frame::Integer(version)),
        ("id", Frame::Integer(client.id.cast_signed())),
        ("mode", Frame::text("standalone")),
        // Any member takes any command.
        ("role", Frame::text("master")),
        ("modules", Frame::Array(Vec::new())),
    ];
    Frame::Map(facts.into_iter().map(|(name, value)| (Frame::text(name), value)).collect())
}

pub fn select(_: &mut Client, arguments: &[Bytes]) -> Frame {
    match integer(&arguments[1]) {
        Ok(0) => Frame::OK,
        Ok(_) => Frame::error("there is only database 0; use a prefix in the names of keys instead"),
        Err(rejection) => rejection,
    }
}

pub fn quit(client: &mut Client, _: &[Bytes]) -> Frame {
    client.is_leaving = true;
    Frame::OK
}

pub fn reset(client: &mut Client, _: &[Bytes]) -> Frame {
    *client = Client::new(client.id);
    Frame::Simple("RESET")
}

/// `CLIENT`, as far as libraries send it when they connect.
pub fn client(client: &mut Client, arguments: &[Bytes]) -> Frame {
    match &arguments[1..] {
        [kind, name] if is(kind, "SETNAME") => client.set_name(name),
        [kind] if is(kind, "GETNAME") && client.name.is_empty() => Frame::Nil,
        [kind] if is(kind, "GETNAME") => Frame::Bulk(client.name.clone()),
        [kind] if is(kind, "ID") => Frame::Integer(client.id.cast_signed()),
        // The name and version of the library, and hints for a cache that evicts keys.
        [kind, _, _] if is(kind, "SETINFO") => Frame::OK,
        [kind, _] if is(kind, "NO-EVICT") || is(kind, "NO-TOUCH") => Frame::OK,
        _ => Frame::error("CLIENT has only SETNAME, GETNAME, SETINFO, ID, NO-EVICT and NO-TOUCH here"),
    }
}

pub fn multi(client: &mut Client, _: &[Bytes]) -> Frame {
    if client.queue.is_some() {
        return Frame::error("MULTI calls can not be nested");
    }
    client.queue = Some(Queue::default());
    Frame::OK
}

pub fn discard(client: &mut Client, _: &[Bytes]) -> Frame {
    match client.take_transaction() {
        Some(_) => Frame::OK,
        None => Frame::error("DISCARD without MULTI"),
    }
}

pub fn unwatch(client: &mut Client, _: &[Bytes]) -> Frame {
    client.watched = Watched::default();
    Frame::OK
}
