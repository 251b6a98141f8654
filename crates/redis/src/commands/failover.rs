//! The commands with which Redis clients fail over: `SENTINEL`, `ROLE` and the subscriptions.
//!
//! Each member acts as a Redis Sentinel, and normally names the raft leader as the master. This
//! module also restricts the commands of a subscribed connection, and of a member without a leader.
//!
//! `client.period.is_available` says whether the member has a leader. The connection closes when
//! that changes.

use bytes::Bytes;
use raftkv_front_end::Api;
use raftkv_store::{Error, MemberId};

use super::{CommandSpec, Flag, Operation, Run, Standalone, other};
use crate::client::ClientState;
use crate::resp::{ErrorCode, Frame, RespVersion};
use crate::sentinel::{DEFAULT_NAME, Endpoint};
use crate::step::{is, wrong_number};
use crate::subscriptions::SubscriptionKind;

/// Maximum length of a master name.
const NAME_BYTES_MAX: usize = 128;

const SUBSCRIBER_PING: CommandSpec =
    other("PING", -1, Run::Stateless(subscriber_ping), "Returns pong and the text").counts_as(Operation::Status);

/// Returns the command to run in the connection's state, or rejects it. The first command after the
/// login also decides [`ClientState::mode`].
pub fn restrict(client: &mut ClientState, command: &'static CommandSpec) -> Result<&'static CommandSpec, Frame> {
    if client.is_for_sentinel.is_none() && !command.has(Flag::Public) {
        client.is_for_sentinel = Some(matches!(command.run, Run::Standalone(Standalone::Sentinel)));
    }
    if !client.period.is_available && !command.has(Flag::WithoutLeader) {
        client.has_quit = true;
        return Err(ErrorCode::TryAgain.reply("not applied: this member has no leader; use another member"));
    }
    // In RESP2, a client with subscriptions could not tell other replies from messages, so only
    // such a client is restricted further.
    if client.subscriptions.is_empty() || client.protocol == RespVersion::Resp3 || command.has(Flag::Subscriber) {
        return Ok(command);
    }
    if command.has(Flag::Pongs) {
        return Ok(&SUBSCRIBER_PING);
    }
    Err(Frame::error(format!(
        "Can't execute '{}': only (P)SUBSCRIBE / (P)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
        command.name.to_lowercase()
    )))
}

fn subscriber_ping(arguments: &[Bytes]) -> Frame {
    match arguments {
        [_] => Frame::Array(vec![Frame::text("pong"), Frame::text("")]),
        [_, text] => Frame::Array(vec![Frame::text("pong"), Frame::Bulk(text.clone())]),
        _ => wrong_number("PING"),
    }
}

pub fn subscribe(client: &mut ClientState, arguments: &[Bytes]) -> Frame {
    client.subscriptions.subscribe(&client.sentinel, SubscriptionKind::Channel, &arguments[1..])
}

pub fn unsubscribe(client: &mut ClientState, arguments: &[Bytes]) -> Frame {
    client.subscriptions.unsubscribe(SubscriptionKind::Channel, &arguments[1..])
}

pub fn psubscribe(client: &mut ClientState, arguments: &[Bytes]) -> Frame {
    client.subscriptions.subscribe(&client.sentinel, SubscriptionKind::Pattern, &arguments[1..])
}

pub fn punsubscribe(client: &mut ClientState, arguments: &[Bytes]) -> Frame {
    client.subscriptions.unsubscribe(SubscriptionKind::Pattern, &arguments[1..])
}

/// `ROLE`. Every member with a leader accepts writes, so each is a master without replicas.
pub fn role(api: &Api) -> Frame {
    let offset = Frame::Integer(api.service.position().index.cast_signed());
    Frame::Array(vec![Frame::text("master"), offset, Frame::Array(Vec::new())])
}

/// Returns the Replication section of `INFO`.
pub fn replication(api: &Api, client: &ClientState) -> Vec<(&'static str, String)> {
    let mut facts = if client.period.is_available {
        vec![("role", "master".to_owned())]
    } else {
        vec![("role", "slave".to_owned()), ("master_link_status", "down".to_owned())]
    };
    facts.extend([
        ("connected_slaves", 0.to_string()),
        ("master_repl_offset", api.service.position().index.to_string()),
    ]);
    facts
}

/// `SENTINEL subcommand [name]`
pub async fn sentinel(api: &Api, client: &ClientState, arguments: &[Bytes]) -> Result<Frame, Error> {
    let default_name = Bytes::from(DEFAULT_NAME);
    let (kind, name) = match arguments {
        [_, kind] if is(kind, "MASTERS") || is(kind, "MYID") => (kind, &default_name),
        // A name must have no spaces, because they separate the fields of `+switch-master`.
        [_, _, name] if name.len() > NAME_BYTES_MAX || name.iter().any(|byte| *byte <= b' ') => {
            return Ok(no_such_master());
        }
        [_, kind, name] => (kind, name),
        _ => return Ok(unsupported()),
    };

    let node = api.service.node_status().await?;
    let last_master = client.sentinel.update_master(&node);
    let master = if client.period.is_available { last_master } else { None };
    let others: Vec<_> = node.members.iter().filter(|member| member.id != node.id).filter_map(Endpoint::of).collect();
    let describe_master = |master: &Endpoint| {
        let sentinels = ("num-other-sentinels", others.len() as u64);
        let numbers = [("config-epoch", node.term), ("num-slaves", 0), sentinels, ("quorum", node.quorum() as u64)];
        describe(Frame::Bulk(name.clone()), master, "master", &numbers)
    };

    Ok(match &kind.to_ascii_uppercase()[..] {
        b"GET-MASTER-ADDR-BY-NAME" => {
            client.sentinel.remember(&client.caller.account, name);
            match master {
                Some(master) => Frame::Array(vec![Frame::text(master.host), Frame::text(master.port.to_string())]),
                None => Frame::NilArray,
            }
        }
        b"MASTER" => {
            client.sentinel.remember(&client.caller.account, name);
            master.as_ref().map_or_else(no_such_master, describe_master)
        }
        b"MASTERS" => Frame::Array(master.iter().map(describe_master).collect()),
        b"SENTINELS" => {
            let describe = |other: &Endpoint| describe(run_id(other.id), other, "sentinel", &[]);
            Frame::Array(others.iter().map(describe).collect())
        }
        b"REPLICAS" | b"SLAVES" => Frame::Array(Vec::new()),
        b"MYID" => run_id(node.id),
        _ => unsupported(),
    })
}

/// Returns the fields with which Sentinel describes a master or another Sentinel.
fn describe(name: Frame, endpoint: &Endpoint, flags: &str, numbers: &[(&str, u64)]) -> Frame {
    let ip = Frame::text(&endpoint.host);
    let port = Frame::text(endpoint.port.to_string());
    let facts =
        [("name", name), ("ip", ip), ("port", port), ("runid", run_id(endpoint.id)), ("flags", Frame::text(flags))];
    let numbers = numbers.iter().map(|(name, number)| (*name, Frame::text(number.to_string())));
    Frame::Map(facts.into_iter().chain(numbers).map(|(name, value)| (Frame::text(name), value)).collect())
}

/// Returns a member ID as the 40 hexadecimal digits that clients expect.
fn run_id(id: MemberId) -> Frame {
    Frame::text(format!("{:040x}", id.0))
}

fn no_such_master() -> Frame {
    Frame::error("No such master with that name")
}

fn unsupported() -> Frame {
    Frame::unsupported(
        "SENTINEL supports only MASTERS, MYID, and these subcommands with a master name: GET-MASTER-ADDR-BY-NAME, \
         MASTER, SENTINELS, REPLICAS and SLAVES",
    )
}
