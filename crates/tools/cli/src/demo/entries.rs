//! Says in a few words what each log entry holds.

use std::collections::BTreeMap;

use raftkv_base::counted;
use raftkv_log::LogPosition;
use raftkv_log::offline::EntryContent;
use raftkv_store::command::{Block, Command, Envelope, KeyRange, Op};
use serde::Serialize;

use crate::printer::escape;

/// Longer keys and values are truncated.
const SHOWN_BYTES_MAX: usize = 48;

/// Further commands of an entry are only counted.
const COMMANDS_MAX: usize = 3;

#[derive(Serialize)]
pub struct Entry {
    index: u64,
    term: u64,
    contents: Vec<Content>,
}

/// One of the things in an entry. Concurrent writes share an entry.
#[derive(Default, Serialize)]
struct Content {
    text: String,
    /// Follows the text. It is separate, so that the console can hide it.
    value: Option<String>,
    /// Explains an entry that the user has not written.
    note: Option<String>,
}

impl Content {
    fn new(text: impl Into<String>) -> Self {
        Content { text: text.into(), ..Content::default() }
    }

    fn with_value(self, value: &[u8]) -> Self {
        Content { value: Some(shorten(value)), ..self }
    }

    fn with_note(self, note: &str) -> Self {
        Content { note: Some(note.to_owned()), ..self }
    }
}

/// The index of the first entry with each idempotency key.
type FirstAttempts<'a> = BTreeMap<&'a [u8], u64>;

/// Describes consecutive entries of one log.
pub fn describe(entries: &[(LogPosition, EntryContent)]) -> Vec<Entry> {
    let mut first_attempts = FirstAttempts::new();
    let mut described = Vec::new();
    for &(LogPosition { index, term }, ref content) in entries {
        let mut contents: Vec<Content> = match content {
            EntryContent::Empty => vec![Content::new("no-op").with_note("a new leader begins its term")],
            EntryContent::Internal(text) => vec![Content::new(text).with_note("the cluster's own bookkeeping")],
            EntryContent::Commands(envelopes) => {
                envelopes.iter().flat_map(|envelope| describe_envelope(envelope, index, &mut first_attempts)).collect()
            }
        };
        if contents.len() > COMMANDS_MAX {
            let omitted = contents.split_off(COMMANDS_MAX);
            contents.push(Content::new(format!("and {} more", omitted.len())));
        }
        described.push(Entry { index, term, contents });
    }
    described
}

fn describe_envelope<'a>(encoded: &'a [u8], index: u64, first_attempts: &mut FirstAttempts<'a>) -> Vec<Content> {
    let envelope = match Envelope::decode(encoded) {
        Ok(envelope) => envelope,
        Err(error) => return vec![Content::new(error.to_string())],
    };
    let first_attempt = match envelope.idempotency_key {
        Some(key) => *first_attempts.entry(key).or_insert(index),
        None => index,
    };
    match &envelope.commands[..] {
        [] => vec![Content::new("clock tick").with_note("lets TTLs and the IDs of recent writes expire")],
        [command] if first_attempt != index => {
            let note = format!("a retry of entry {first_attempt}, applied at most once");
            vec![describe_command(command).with_note(&note)]
        }
        commands => commands.iter().map(describe_command).collect(),
    }
}

/// The description never includes a password hash or a token.
fn describe_command(command: &Command<'_>) -> Content {
    match command {
        Command::Put { key, value } => describe_put(key, value),
        Command::Txn(blocks) => match &blocks[..] {
            [Block { when, then, .. }] if when.is_empty() && then.len() == 1 => describe_operation(&then[0]),
            _ => describe_writes("transaction", command),
        },
        Command::Script(_) => describe_writes("script", command),
        Command::Compact { revision } => Content::new(format!("compact the history before revision {revision}")),
        Command::Grant { ttl_millis, .. } => Content::new(format!("grant a lease for {ttl_millis} ms")),
        Command::Revoke { lease } => Content::new(format!("revoke lease {lease}")),
        Command::Renew { leases } => Content::new(format!("renew {}", counted(leases.len(), "lease"))),
        Command::Settings { .. } => {
            Content::new("set the history size limit").with_note("the cluster's own bookkeeping")
        }
        Command::Alarm { member: Some(_) } => Content::new("raise the NOSPACE alarm"),
        Command::Alarm { member: None } => Content::new("clear the NOSPACE alarm"),
        Command::Auth(_) => Content::new("change users or roles"),
        Command::IssueToken(_) => Content::new("log in"),
        Command::RenewTokens(_) => Content::new("renew logins"),
        Command::RevokeToken(_) => Content::new("log out"),
        Command::RecordBackup { .. } => Content::new("record a backup"),
    }
}

fn describe_operation(operation: &Op<'_>) -> Content {
    match operation {
        Op::Put { key, value: Some(value), .. } => describe_put(key, value),
        Op::Put { key, value: None, .. } => Content::new(format!("change the lease of {}", shorten(key))),
        Op::Delete { keys, .. } => Content::new(format!("delete {keys}")),
        Op::Add { key, by } => Content::new(format!("{} += ", shorten(key))).with_value(by.to_string().as_bytes()),
        Op::Append { key, value } => Content::new(format!("append to {}: ", shorten(key))).with_value(value),
        Op::Get(query) => Content::new(format!("read {}", query.keys)),
        Op::Txn(_) | Op::Step(_) => Content::new("transaction"),
    }
}

fn describe_put(key: &[u8], value: &[u8]) -> Content {
    Content::new(format!("{} = ", shorten(key))).with_value(value)
}

/// Describes a transaction or a script by the keys that it may write.
fn describe_writes(kind: &str, command: &Command<'_>) -> Content {
    let mut written: Vec<KeyRange<'_>> = command.written_keys().collect();
    written.dedup();
    match &written[..] {
        [] => Content::new(kind),
        [keys] => Content::new(format!("{kind} on {keys}")),
        [keys, ..] => Content::new(format!("{kind} on {keys} and others")),
    }
}

fn shorten(bytes: &[u8]) -> String {
    if bytes.len() > SHOWN_BYTES_MAX {
        format!("{}…", escape(&bytes[..SHOWN_BYTES_MAX], &[]))
    } else {
        escape(bytes, &[])
    }
}
