//! Commands that only change the state of the connection.
//!
//! `arguments[0]` is the command's name. An `Ok` may be an error reply, while an `Err` is a failure
//! of the service, which can also affect the rest of the pipeline.

use bytes::Bytes;
use raftkv_front_end::Api;
use raftkv_store::{ApplyError, Credentials, Denial, Error, LastPassword, Login, Requirement};

use super::info::REDIS_VERSION;
use crate::client::{ClientState, MultiQueue, Watched};
use crate::resp::{ErrorCode, Frame, RespVersion};
use crate::step::{integer, is, quote, syntax_error, unknown_subcommand};

/// The user of `AUTH` with only a password.
const DEFAULT_USER: &[u8] = b"default";

/// `AUTH [user] password`
pub async fn auth(api: &Api, client: &mut ClientState, arguments: &[Bytes]) -> Result<Frame, Error> {
    match arguments {
        [_, password] => log_in(api, client, DEFAULT_USER, password).await,
        [_, user, password] => log_in(api, client, user, password).await,
        _ => Ok(syntax_error()),
    }
}

/// Replaces the connection's login, also if that fails: later commands must not run as a user
/// that the client did not mean.
async fn log_in(api: &Api, client: &mut ClientState, user: &[u8], password: &[u8]) -> Result<Frame, Error> {
    let credentials = Credentials::Password { user, password, last: &LastPassword::default() };
    client.caller.login = Some(Login::invalid());
    client.caller = api.session(&client.caller).log_in(credentials).await?;
    match api.session(&client.caller).check_login().await {
        Err(Error::Apply(ApplyError::Denied(Denial::InvalidCredentials))) => {
            Ok(ErrorCode::WrongPass.reply("invalid username-password pair or user is disabled."))
        }
        authorized => authorized.map(|()| Frame::OK),
    }
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`
pub async fn hello(api: &Api, client: &mut ClientState, arguments: &[Bytes]) -> Result<Frame, Error> {
    let protocol = match arguments.get(1).map(|version| &version[..]) {
        None => client.protocol,
        Some(b"2") => RespVersion::Resp2,
        Some(b"3") => RespVersion::Resp3,
        Some(version) if integer(version).is_err() => {
            return Ok(Frame::error("Protocol version is not an integer or out of range"));
        }
        Some(_) => return Ok(ErrorCode::NoProto.reply("unsupported protocol version")),
    };

    let mut options = arguments.get(2..).unwrap_or_default();
    while !options.is_empty() {
        let reply = match options {
            [option, name, rest @ ..] if is(option, "SETNAME") => {
                options = rest;
                client.set_name(name)
            }
            [option, user, password, rest @ ..] if is(option, "AUTH") => {
                options = rest;
                log_in(api, client, user, password).await?
            }
            _ => return Ok(Frame::error(format!("Syntax error in HELLO option {}", quote(&options[0])))),
        };
        if reply != Frame::OK {
            return Ok(reply);
        }
    }

    api.session(&client.caller).authorize(Requirement::User).await?;
    client.protocol = protocol;
    let facts = [
        ("server", Frame::text("redis")),
        ("version", Frame::text(REDIS_VERSION)),
        ("proto", Frame::Integer(protocol.version())),
        ("id", Frame::Integer(client.id.cast_signed())),
        ("mode", Frame::text(client.mode())),
        // Any member with a leader accepts any command.
        ("role", Frame::text(if client.period.is_available { "master" } else { "replica" })),
        ("modules", Frame::Array(Vec::new())),
    ];
    Ok(Frame::Map(facts.into_iter().map(|(name, value)| (Frame::text(name), value)).collect()))
}

pub fn select(client: &mut ClientState, arguments: &[Bytes]) -> Frame {
    match client.database.select(&arguments[1]) {
        Ok(database) => {
            client.database = database;
            Frame::OK
        }
        Err(error) => error,
    }
}

pub fn quit(client: &mut ClientState, _: &[Bytes]) -> Frame {
    client.has_quit = true;
    Frame::OK
}

pub fn reset(client: &mut ClientState, _: &[Bytes]) -> Frame {
    client.reset();
    Frame::Simple("RESET")
}

/// The `CLIENT` subcommands that libraries send when they connect.
pub fn client(client: &mut ClientState, arguments: &[Bytes]) -> Frame {
    match &arguments[1..] {
        [kind, name] if is(kind, "SETNAME") => client.set_name(name),
        [kind] if is(kind, "GETNAME") && client.name.is_empty() => Frame::Nil,
        [kind] if is(kind, "GETNAME") => Frame::Bulk(client.name.clone()),
        [kind] if is(kind, "ID") => Frame::Integer(client.id.cast_signed()),
        [kind] if is(kind, "INFO") => Frame::text(format!(
            "id={} addr={} name={} db={} resp={}\n",
            client.id,
            client.caller.address,
            String::from_utf8_lossy(&client.name),
            client.database.number().map_or(-1, i16::from),
            client.protocol.version(),
        )),
        // These are accepted and ignored: the library's name and version, and hints for Redis's
        // memory policy.
        [kind, _, _] if is(kind, "SETINFO") => Frame::OK,
        [kind, _] if is(kind, "NO-EVICT") || is(kind, "NO-TOUCH") => Frame::OK,
        _ => unknown_subcommand(
            arguments,
            "CLIENT",
            &["SETNAME", "GETNAME", "SETINFO", "ID", "INFO", "NO-EVICT", "NO-TOUCH"],
        ),
    }
}

pub fn multi(client: &mut ClientState, _: &[Bytes]) -> Frame {
    if client.queue.is_some() {
        return Frame::error("MULTI calls can not be nested");
    }
    client.queue = Some(MultiQueue::default());
    Frame::OK
}

pub fn discard(client: &mut ClientState, _: &[Bytes]) -> Frame {
    if client.take_transaction().is_some() { Frame::OK } else { Frame::error("DISCARD without MULTI") }
}

pub fn unwatch(client: &mut ClientState, _: &[Bytes]) -> Frame {
    client.watched = Watched::default();
    Frame::OK
}
