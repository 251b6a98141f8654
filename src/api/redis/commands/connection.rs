//! Commands that only change the state of the connection.

use bytes::Bytes;

use super::server::REDIS_VERSION;
use crate::api::redis::client::{Client, Queue, Watched};
use crate::api::redis::resp::{Frame, Protocol};
use crate::api::redis::step::{integer, is, syntax_error};

pub fn auth(_: &mut Client, _: &[Bytes]) -> Frame {
    // ioredis continues if it finds the words "without any password configured for the default user".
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
        let reply = match options.next() {
            Some(name) if is(option, "SETNAME") => client.set_name(name),
            Some(_) if is(option, "AUTH") => auth(client, arguments),
            _ => syntax_error(),
        };
        if reply != Frame::OK {
            return reply;
        }
    }
    client.protocol = protocol;
    let version = if protocol == Protocol::Resp3 { 3 } else { 2 };
    let facts = [
        ("server", Frame::text("redis")),
        ("version", Frame::text(REDIS_VERSION)),
        ("proto", Frame::Integer(version)),
        ("id", Frame::Integer(client.id.cast_signed())),
        ("mode", Frame::text("standalone")),
        // Any member accepts any command.
        ("role", Frame::text("master")),
        ("modules", Frame::Array(Vec::new())),
    ];
    Frame::Map(facts.into_iter().map(|(name, value)| (Frame::text(name), value)).collect())
}

pub fn select(_: &mut Client, arguments: &[Bytes]) -> Frame {
    match integer(&arguments[1]) {
        Ok(0) => Frame::OK,
        Ok(_) => Frame::error("there is only database 0; use a key prefix instead"),
        Err(error) => error,
    }
}

pub fn quit(client: &mut Client, _: &[Bytes]) -> Frame {
    client.has_quit = true;
    Frame::OK
}

pub fn reset(client: &mut Client, _: &[Bytes]) -> Frame {
    *client = Client::new(client.id, client.caller.clone());
    Frame::Simple("RESET")
}

/// The `CLIENT` subcommands that libraries send when they connect.
pub fn client(client: &mut Client, arguments: &[Bytes]) -> Frame {
    match &arguments[1..] {
        [kind, name] if is(kind, "SETNAME") => client.set_name(name),
        [kind] if is(kind, "GETNAME") && client.name.is_empty() => Frame::Nil,
        [kind] if is(kind, "GETNAME") => Frame::Bulk(client.name.clone()),
        [kind] if is(kind, "ID") => Frame::Integer(client.id.cast_signed()),
        // The name and version of the library, and hints for a cache that evicts keys.
        [kind, _, _] if is(kind, "SETINFO") => Frame::OK,
        [kind, _] if is(kind, "NO-EVICT") || is(kind, "NO-TOUCH") => Frame::OK,
        _ => Frame::error("CLIENT supports only SETNAME, GETNAME, SETINFO, ID, NO-EVICT and NO-TOUCH"),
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
