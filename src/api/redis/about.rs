//! What the server tells about itself: `PING`, `INFO`, `CONFIG GET`, `COMMAND` and `WAIT`.

use bytes::Bytes;

use super::commands::{COMMANDS, Command, wrong_number};
use super::plan::is;
use super::resp::Frame;
use super::{Api, glob};
use raftkv_kv::Error;

/// The version of Redis whose commands these are. Clients choose by it what they send.
pub const REDIS_VERSION: &str = "7.2.0";

/// Settings that clients ask for, as they are in effect here.
const CONFIG: [(&str, &str); 6] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "1"),
    ("maxmemory-policy", "noeviction"),
    ("save", ""),
    ("timeout", "0"),
];

pub fn ping(arguments: &[Bytes]) -> Frame {
    match arguments {
        [_] => Frame::Simple("PONG"),
        [_, text] => Frame::Bulk(text.clone()),
        _ => wrong_number("PING"),
    }
}

pub fn echo(arguments: &[Bytes]) -> Frame {
    Frame::Bulk(arguments[1].clone())
}

/// `INFO [section …]`
pub async fn info(api: &Api, wanted: &[Bytes]) -> Result<Frame, Error> {
    let status = api.service.status().await?;
    let node = &status.node;
    let number = |number: u64| number.to_string();
    let sections = [
        (
            "Server",
            vec![
                ("redis_version", REDIS_VERSION.to_owned()),
                ("raftkv_version", env!("CARGO_PKG_VERSION").to_owned()),
                ("redis_mode", "standalone".to_owned()),
                ("process_id", number(std::process::id().into())),
            ],
        ),
        ("Clients", vec![("connected_clients", api.metrics.redis_connections.get().to_string())]),
        ("Persistence", vec![("loading", number(0)), ("aof_enabled", number(1))]),
        // Any member takes writes.
        (
            "Replication",
            vec![("role", "master".to_owned()), ("connected_slaves", number(node.members.len() as u64 - 1))],
        ),
        (
            "Raft",
            vec![
                ("raft_id", number(node.id)),
                ("raft_leader", number(node.leader)),
                ("raft_term", number(node.term)),
                ("raft_revision", number(status.revision)),
            ],
        ),
        ("Keyspace", vec![("db0", format!("keys={},expires={},avg_ttl=0", status.keys, status.leases))]),
    ];
    let is_wanted = |name: &str| {
        let names = |word: &Bytes| [name, "all", "default", "everything"].iter().any(|known| is(word, known));
        wanted.is_empty() || wanted.iter().any(names)
    };
    let mut text = String::new();
    for (name, facts) in sections.iter().filter(|(name, _)| is_wanted(name)) {
        let facts = facts.iter().map(|(name, value)| format!("{name}:{value}\r\n"));
        text += &format!("# {name}\r\n{}\r\n", facts.collect::<String>());
    }
    Ok(Frame::text(text))
}

/// `WAIT replicas timeout`. A write is answered only when a majority has it, so there is nothing to
/// wait for.
pub async fn wait(api: &Api) -> Result<Frame, Error> {
    let members = api.service.status().await?.node.members;
    let others = members.iter().filter(|member| member.votes).count() / 2;
    Ok(Frame::Integer(others as i64))
}

/// `CONFIG GET pattern …`
pub fn config(arguments: &[Bytes]) -> Frame {
    if !is(&arguments[1], "GET") || arguments.len() < 3 {
        return Frame::error("only CONFIG GET works here; `raftkv help` lists the settings");
    }
    let is_wanted = |name: &str| {
        let matches = |pattern: &Bytes| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()) == Some(true);
        arguments[2..].iter().any(matches)
    };
    let found = CONFIG.into_iter().filter(|(name, _)| is_wanted(name));
    Frame::Map(found.map(|(name, value)| (Frame::text(name), Frame::text(value))).collect())
}

/// `COMMAND [COUNT | LIST | INFO [name …] | DOCS [name …]]`
pub fn command(arguments: &[Bytes]) -> Frame {
    let named = |names: &[Bytes]| -> Vec<Option<&Command>> {
        match names {
            [] => COMMANDS.iter().map(Some).collect(),
            names => names.iter().map(|name| COMMANDS.iter().find(|command| is(name, command.name))).collect(),
        }
    };
    let details =
        |names| Frame::Array(named(names).into_iter().map(|found| found.map_or(Frame::Nil, detail)).collect());
    match &arguments[1..] {
        [] => details(&[]),
        [kind, names @ ..] if is(kind, "INFO") => details(names),
        [kind] if is(kind, "COUNT") => Frame::Integer(COMMANDS.len() as i64),
        [kind] if is(kind, "LIST") => Frame::Array(COMMANDS.iter().map(|command| Frame::text(command.name)).collect()),
        [kind, names @ ..] if is(kind, "DOCS") => Frame::Map(named(names).into_iter().flatten().map(docs).collect()),
        _ => Frame::error("COMMAND has only COUNT, LIST, INFO and DOCS here"),
    }
}

/// Returns the details of a command in the order of Redis 7: name, arguments, flags, places of the
/// keys, and four lists that are empty here.
fn detail(command: &Command) -> Frame {
    let (first, last, step) = command.keys.places();
    let flag = Frame::Simple(if command.writes { "write" } else { "readonly" });
    let mut detail =
        vec![Frame::text(command.name.to_lowercase()), Frame::Integer(command.arguments), Frame::Array(vec![flag])];
    detail.extend([first, last, step].map(Frame::Integer));
    detail.extend((0..4).map(|_| Frame::Array(Vec::new())));
    Frame::Array(detail)
}

fn docs(command: &Command) -> (Frame, Frame) {
    let facts = [("summary", command.summary), ("since", "1.0.0"), ("group", "raftkv")];
    let facts = facts.map(|(name, value)| (Frame::text(name), Frame::text(value)));
    (Frame::text(command.name.to_lowercase()), Frame::Map(facts.into()))
}
