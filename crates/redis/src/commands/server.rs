//! Commands that describe the server: `PING`, `INFO`, `CONFIG GET` and `WAIT`.

use bytes::Bytes;
use raftkv_front_end::Api;
use raftkv_store::{Error, KeyCount, MemberId};

use super::{failover, info};
use crate::client::ClientState;
use crate::errors::error_reply;
use crate::glob;
use crate::resp::Frame;
use crate::step::{Parsed, Step, is, unknown_subcommand, wrong_number};

/// Settings that clients ask for, as they are in effect here.
const CONFIG: [(&str, &str); 6] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "16"),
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
pub async fn info(api: &Api, client: &ClientState, wanted: &[Bytes]) -> Result<Frame, Error> {
    let status = api.service.status().await?;
    let node = &status.node;
    let number = |number: u64| number.to_string();
    let is_wanted = |name: &str| {
        let names = |word: &Bytes| [name, "all", "default", "everything"].iter().any(|known| is(word, known));
        wanted.is_empty() || wanted.iter().any(names)
    };
    let public = KeyCount { keys: status.keys, with_lease: status.leases };
    let keyspace =
        if is_wanted("Keyspace") { info::keyspace(&api.session(&client.caller), public)? } else { Vec::new() };

    let sections = [
        ("Server", info::server(api, client)),
        ("Clients", info::clients(api)),
        ("Memory", info::memory(api)),
        ("Stats", info::stats(api)),
        ("Persistence", vec![("loading", number(0)), ("aof_enabled", number(1))]),
        ("Replication", failover::replication(api, client)),
        (
            "Raft",
            vec![
                ("raft_id", number(node.id.0)),
                ("raft_leader", number(MemberId::or_zero(node.leader))),
                ("raft_term", number(node.term)),
                ("raft_revision", number(status.revision)),
            ],
        ),
        ("Cluster", vec![("cluster_enabled", number(0))]),
        ("Keyspace", keyspace),
    ];

    let mut text = String::new();
    for (name, facts) in sections.iter().filter(|(name, _)| is_wanted(name)) {
        text += &format!("# {name}\r\n");
        for (field, value) in facts {
            text += &format!("{field}:{value}\r\n");
        }
        text += "\r\n";
    }
    Ok(Frame::text(text))
}

/// `WAIT replicas timeout`. It never waits, because every acknowledged write is already on a
/// majority of the members.
pub async fn wait(api: &Api) -> Parsed<'static> {
    let node = api.service.node_status().await.map_err(|error| error_reply(error.into()))?;
    let others = node.quorum() - 1;
    Ok(Step::new(Vec::new(), move |_| Frame::Integer(others as i64)))
}

/// `CONFIG GET pattern …`
pub fn config(arguments: &[Bytes]) -> Frame {
    if !is(&arguments[1], "GET") {
        return unknown_subcommand(arguments, "CONFIG", &["GET"]);
    }
    if arguments.len() < 3 {
        return wrong_number("CONFIG|GET");
    }
    let is_wanted = |name: &str| {
        let matches = |pattern: &Bytes| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()) == Some(true);
        arguments[2..].iter().any(matches)
    };
    let found = CONFIG.into_iter().filter(|(name, _)| is_wanted(name));
    Frame::Map(found.map(|(name, value)| (Frame::text(name), Frame::text(value))).collect())
}
