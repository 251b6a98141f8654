//! Says in a few words what each log entry holds.

use std::collections::BTreeMap;

use raftkv_base::counted;
use raftkv_base::message::escape;
use raftkv_log::LogPosition;
use raftkv_log::offline::EntryContent;
use raftkv_store::command::{Block, Command, Envelope, KeyRange, Op};
use serde::Serialize;

/// Longer keys and values are truncated.
const SHOWN_BYTES_MAX: usize = 48;

/// Further commands of an entry are only counted.
const COMMANDS_MAX: usize = 3;

#[derive(Serialize)]
pub struct Entry {
    index: u64,
    term: u64,
    contents: Vec<EntryItem>,
}

/// One of the things in an entry. Concurrent writes share an entry.
#[derive(Default, Serialize)]
struct EntryItem {
    text: String,
    /// The value, which is shown after the text. It is separate, so that the console can hide it.
    value: Option<String>,
    /// Explains an entry that the user has not written.
    note: Option<String>,
}

impl EntryItem {
    fn new(text: impl Into<String>) -> Self {
        EntryItem { text: text.into(), ..EntryItem::default() }
    }

    fn with_value(self, value: &[u8]) -> Self {
        EntryItem { value: Some(shorten(value)), ..self }
    }

    fn with_note(self, note: &str) -> Self {
        EntryItem { note: Some(note.to_owned()), ..self }
    }
}

/// The index of the first entry with each idempotency key.
type FirstAttempts<'a> = BTreeMap<&'a [u8], u64>;

/// Describes consecutive entries of one log.
pub fn describe(entries: &[(LogPosition, EntryContent)]) -> Vec<Entry> {
    let mut first_attempts = FirstAttempts::new();
    let mut described = Vec::new();
    for &(LogPosition { index, term }, ref content) in entries {
        let mut contents: Vec<EntryItem> = match content {
            EntryContent::Empty => vec![EntryItem::new("no-op").with_note("a new leader begins its term")],
            EntryContent::Internal(text) => vec![EntryItem::new(text).with_note("the cluster's own bookkeeping")],
            EntryContent::Commands(envelopes) => {
                envelopes.iter().flat_map(|envelope| describe_envelope(envelope, index, &mut first_attempts)).collect()
            }
        };
        if contents.len() > COMMANDS_MAX {
            let omitted = contents.split_off(COMMANDS_MAX);
            contents.push(EntryItem::new(format!("and {} more", omitted.len())));
        }
        described.push(Entry { index, term, contents });
    }
    described
}

fn describe_envelope<'a>(encoded: &'a [u8], index: u64, first_attempts: &mut FirstAttempts<'a>) -> Vec<EntryItem> {
    let envelope = match Envelope::decode(encoded) {
        Ok(envelope) => envelope,
        Err(error) => return vec![EntryItem::new(error.to_string())],
    };
    let first_attempt = match envelope.idempotency_key {
        Some(key) => *first_attempts.entry(key).or_insert(index),
        None => index,
    };
    match &envelope.commands[..] {
        [] => vec![EntryItem::new("clock tick").with_note("lets TTLs and the IDs of recent writes expire")],
        [command] if first_attempt != index => {
            let note = format!("a retry of entry {first_attempt}, applied at most once");
            vec![describe_command(command).with_note(&note)]
        }
        commands => commands.iter().map(describe_command).collect(),
    }
}

/// The description never includes a password hash or a token.
fn describe_command(command: &Command<'_>) -> EntryItem {
    match command {
        Command::Put { key, value } => describe_put(key, value),
        Command::Txn(blocks) => match &blocks[..] {
            [Block { when, then, .. }] if when.is_empty() && then.len() == 1 => describe_operation(&then[0]),
            _ => describe_writes("transaction", command),
        },
        Command::Script(_) => describe_writes("script", command),
        Command::Compact { revision } => EntryItem::new(format!("compact the history before revision {revision}")),
        Command::Grant { ttl_millis, .. } => EntryItem::new(format!("grant a lease for {ttl_millis} ms")),
        Command::Revoke { lease } => EntryItem::new(format!("revoke lease {lease}")),
        Command::Renew { leases } | Command::OpenLeases { leases } => {
            EntryItem::new(format!("renew {}", counted(leases.len(), "lease")))
        }
        Command::CloseLeases(closings) => {
            EntryItem::new(format!("record the deadline of {}", counted(closings.len(), "lease")))
        }
        Command::Settings { .. } => {
            EntryItem::new("set the history size limit").with_note("the cluster's own bookkeeping")
        }
        Command::Alarm { member: Some(_) } => EntryItem::new("raise the NOSPACE alarm"),
        Command::Alarm { member: None } => EntryItem::new("clear the NOSPACE alarm"),
        Command::Auth(_) => EntryItem::new("change users or roles"),
        Command::IssueToken(_) => EntryItem::new("log in"),
        Command::RenewTokens(_) => EntryItem::new("renew logins"),
        Command::RevokeToken(_) => EntryItem::new("log out"),
        Command::RecordBackup { .. } => EntryItem::new("record a backup"),
    }
}

fn describe_operation(operation: &Op<'_>) -> EntryItem {
    match operation {
        Op::Put { key, value: Some(value), .. } => describe_put(key, value),
        Op::Put { key, value: None, .. } => EntryItem::new(format!("change the lease of {}", shorten(key))),
        Op::Delete { keys, .. } => EntryItem::new(format!("delete {keys}")),
        Op::Add { key, by } => EntryItem::new(format!("{} += ", shorten(key))).with_value(by.to_string().as_bytes()),
        Op::Append { key, value } => EntryItem::new(format!("append to {}: ", shorten(key))).with_value(value),
        Op::Get(query) => EntryItem::new(format!("read {}", query.keys)),
        Op::Txn(_) | Op::Step(_) => EntryItem::new("transaction"),
    }
}

fn describe_put(key: &[u8], value: &[u8]) -> EntryItem {
    EntryItem::new(format!("{} = ", shorten(key))).with_value(value)
}

/// Describes a transaction or a script by the keys that it may write.
fn describe_writes(kind: &str, command: &Command<'_>) -> EntryItem {
    let mut written: Vec<KeyRange<'_>> = command.written_keys().collect();
    written.dedup();
    match &written[..] {
        [] => EntryItem::new(kind),
        [keys] => EntryItem::new(format!("{kind} on {keys}")),
        [keys, ..] => EntryItem::new(format!("{kind} on {keys} and others")),
    }
}

fn shorten(bytes: &[u8]) -> String {
    if bytes.len() > SHOWN_BYTES_MAX {
        format!("{}…", escape(&bytes[..SHOWN_BYTES_MAX], &[]))
    } else {
        escape(bytes, &[])
    }
}
