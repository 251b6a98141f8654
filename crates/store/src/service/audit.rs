//! The audit log: who has changed users or members, logged in, been denied, or deleted a range.
//!
//! The member that serves a request logs its events with the target `audit`, and counts them.
//! Events that any client can cause are summarized when they repeat.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::info;

use super::retry::{ProposalResult, Retry};
use super::{Caller, Error, Outcome, Service, Session};
use crate::command::{Block, Command, Envelope, KeyRange, Op, quote_key};
use crate::state::{ApplyError, CommandResult, Denial, OpResult, Output, Requirement, TxnResult};

const SUMMARY_INTERVAL: Duration = Duration::from_secs(1);

/// The events of one [`AuditSource`] that get their own line in each interval.
const LINES_MAX: u64 = 10;

/// The sources that one interval tracks. Beyond that, the addresses of a user share one source.
const SOURCES_MAX: usize = 100;

/// A transaction that names this many keys to delete is logged like the deletion of a range.
const DELETIONS_MIN: usize = 100;

/// Longer descriptions are truncated, so that a log line always has room for the other fields.
const ACTION_BYTES_MAX: usize = 1200;

/// What an audit event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditEvent {
    /// A change of users or roles.
    Auth,
    /// A change of the members or the leader.
    Member,
    /// A compaction or an alarm.
    Maintenance,
    /// The download of a backup.
    Backup,
    /// A check of a password, a new token, or a logout.
    Login,
    /// A request without the necessary permission.
    Access,
    /// The deletion of a range of keys.
    Delete,
    /// The revocation of a lease with keys.
    Lease,
}

impl AuditEvent {
    /// Returns the name in log lines and metrics.
    pub fn name(self) -> &'static str {
        match self {
            AuditEvent::Auth => "auth",
            AuditEvent::Member => "member",
            AuditEvent::Maintenance => "maintenance",
            AuditEvent::Backup => "backup",
            AuditEvent::Login => "login",
            AuditEvent::Access => "access",
            AuditEvent::Delete => "delete",
            AuditEvent::Lease => "lease",
        }
    }

    /// Returns whether a client without the role `root` can cause the event.
    fn may_flood(self) -> bool {
        matches!(self, AuditEvent::Login | AuditEvent::Access | AuditEvent::Delete | AuditEvent::Lease)
    }
}

/// How an audited request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditOutcome {
    /// It has taken effect.
    Ok,
    /// Its credentials are wrong, or its user lacks a permission.
    Denied,
    /// It was not applied.
    Failed,
    /// It may have been applied.
    Unknown,
}

impl AuditOutcome {
    /// Returns the name in log lines and metrics.
    pub fn name(self) -> &'static str {
        match self {
            AuditOutcome::Ok => "ok",
            AuditOutcome::Denied => "denied",
            AuditOutcome::Failed => "failed",
            AuditOutcome::Unknown => "unknown",
        }
    }
}

/// The number of events since the member has started.
pub type AuditCounts = BTreeMap<(AuditEvent, AuditOutcome), u64>;

/// What the events in one summary have in common.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AuditSource {
    event: AuditEvent,
    outcome: AuditOutcome,
    user: Option<String>,
    address: Option<IpAddr>,
}

/// Counts the audit events of a member, and limits the rate of their log lines.
#[derive(Debug, Default)]
pub(super) struct Audit {
    pub counts: Mutex<AuditCounts>,
    /// The events of the current interval that may flood.
    recent: Mutex<BTreeMap<AuditSource, u64>>,
}

impl Audit {
    /// Counts an event. Returns whether it gets its own line.
    fn count(&self, mut source: AuditSource) -> bool {
        *self.counts.lock().entry((source.event, source.outcome)).or_default() += 1;
        if !source.event.may_flood() {
            return true;
        }
        let mut recent = self.recent.lock();
        if recent.len() >= SOURCES_MAX && !recent.contains_key(&source) {
            source.address = None;
        }
        let count = recent.entry(source).or_default();
        *count += 1;
        *count <= LINES_MAX
    }

    /// Logs once per second how many events have had no line of their own.
    pub async fn write_summaries(&self) {
        loop {
            sleep(SUMMARY_INTERVAL).await;
            self.summarize();
        }
    }

    fn summarize(&self) {
        let recent = std::mem::take(&mut *self.recent.lock());
        for (AuditSource { event, outcome, user, address }, count) in recent {
            if count <= LINES_MAX {
                continue;
            }
            let count = count - LINES_MAX;
            let address = address.map(tracing::field::display);
            let event = event.name();
            let outcome = outcome.name();
            info!(target: "audit", event, outcome, user, address, count, "further events");
        }
    }
}

impl Drop for Audit {
    fn drop(&mut self) {
        self.summarize();
    }
}

/// Returns the event that a command causes, if it is audited.
#[inline]
pub(super) fn event_of(command: &Command<'_>) -> Option<AuditEvent> {
    match command {
        Command::Auth(_) => Some(AuditEvent::Auth),
        Command::Compact { .. } | Command::Alarm { .. } => Some(AuditEvent::Maintenance),
        Command::Revoke { .. } => Some(AuditEvent::Lease),
        Command::IssueToken(_) | Command::RevokeToken(_) => Some(AuditEvent::Login),
        Command::Txn(_) | Command::Script(_) => deleted_ranges(command.blocks()).next().map(|_| AuditEvent::Delete),
        Command::Put { .. }
        | Command::Grant { .. }
        | Command::Renew { .. }
        | Command::OpenLeases { .. }
        | Command::CloseLeases(_)
        | Command::Settings { .. }
        | Command::RenewTokens(_)
        | Command::RecordBackup { .. } => None,
    }
}

/// Returns the ranges that a transaction may delete.
///
/// Single keys are left out, except for the 100th deletion, which represents a long list of keys.
fn deleted_ranges<'b>(blocks: &'b [Block<'b>]) -> impl Iterator<Item = &'b KeyRange<'b>> {
    let deleted = blocks.iter().flat_map(Block::ops).filter_map(|op| match op {
        Op::Delete { keys, .. } => Some(keys),
        Op::Put { .. } | Op::Get(_) | Op::Add { .. } | Op::Append { .. } | Op::Txn(_) | Op::Step(_) => None,
    });
    deleted.zip(1..).filter_map(|(keys, number)| {
        let is_range = !matches!(keys, KeyRange::One(_));
        if is_range || number == DELETIONS_MIN { Some(keys) } else { None }
    })
}

impl Service {
    /// Returns how often each kind of audit event has had each outcome on this member.
    pub fn audit_counts(&self) -> AuditCounts {
        self.audit.counts.lock().clone()
    }
}

impl Session<'_> {
    /// Records an event of this session's caller. Any client input in `action` must be escaped.
    pub(super) fn record(&self, event: AuditEvent, outcome: AuditOutcome, action: fmt::Arguments<'_>) {
        self.record_for(self.caller.user(), event, outcome, action);
    }

    /// Like [`Session::record`], for the user that a login names.
    pub(super) fn record_for(
        &self,
        user: Option<&str>,
        event: AuditEvent,
        outcome: AuditOutcome,
        action: fmt::Arguments<'_>,
    ) {
        let address = self.caller.address;
        let protocol = self.caller.protocol;
        let source = AuditSource { event, outcome, user: user.map(str::to_owned), address: Some(address.ip()) };
        if self.service.audit.count(source) {
            let action = action.to_string();
            let action = &action[..action.floor_char_boundary(ACTION_BYTES_MAX)];
            let event = event.name();
            let outcome = outcome.name();
            info!(target: "audit", event, outcome, user, %address, protocol, "{action}");
        }
    }

    /// Records a denial, and returns its error.
    #[cold]
    pub(super) fn deny(&self, denial: Denial, requirement: Requirement<'_>) -> ApplyError {
        self.record(AuditEvent::Access, AuditOutcome::Denied, format_args!("{}: {denial}", AuditAction(requirement)));
        ApplyError::Denied(denial)
    }

    /// Records the outcome of an envelope's audited commands. `callers` has the caller of each
    /// command, or is empty if they all come from this session's caller.
    pub(super) fn record_commands(&self, envelope: &Envelope<'_>, callers: &[Caller], proposed: &ProposalResult) {
        for (position, command) in envelope.commands.iter().enumerate() {
            let Some(event) = event_of(command) else { continue };
            // The member may propose this command again. Only a final outcome is recorded.
            if Retry::of(envelope, position, proposed).is_some() {
                continue;
            }

            let session = Session { caller: callers.get(position).unwrap_or(self.caller), ..*self };
            let error = match proposed {
                Ok(applied) => match &applied.output[position] {
                    // The client's first attempt has its own record.
                    CommandResult { is_retry: true, .. } => continue,
                    CommandResult { revision, result: Ok(output), .. } => {
                        session.record_success(event, command, output, *revision);
                        continue;
                    }
                    CommandResult { result: Err(error), .. } => Error::Apply(*error),
                },
                // Only the first script of a batch gets this error. The others run again.
                Err(error) if error.is_disk_full() && position > 0 && matches!(command, Command::Script(_)) => continue,
                Err(error) => *error,
            };
            let outcome = match error.outcome() {
                Outcome::Rejected if matches!(error, Error::Apply(ApplyError::Denied(_))) => AuditOutcome::Denied,
                Outcome::Rejected | Outcome::Unavailable => AuditOutcome::Failed,
                Outcome::Unknown => AuditOutcome::Unknown,
            };
            session.record(event, outcome, format_args!("{}: {error}", AuditAction(Requirement::Command(command))));
        }
    }

    /// Records what a command has changed.
    fn record_success(&self, event: AuditEvent, command: &Command<'_>, output: &Output, revision: u64) {
        let action = AuditAction(Requirement::Command(command));
        let mut deletions = Vec::new();
        match *output {
            Output::Txn(ref result) => deletions = describe_deletions(command.blocks(), result),
            Output::Revoked { keys: 0 } => {}
            Output::Revoked { keys } => {
                let bounds = self.describe_changed_keys(revision, keys).unwrap_or_default();
                deletions.push(Deletion { action: format!("{action}{bounds}"), count: keys });
            }
            Output::Put | Output::Granted { .. } | Output::Renewed(_) | Output::Compacted | Output::Done => {
                self.record(event, AuditOutcome::Ok, format_args!("{action}"))
            }
        }
        for Deletion { action, count } in deletions {
            let keys_were = if count == 1 { "key was" } else { "keys were" };
            let action = format_args!("{action}: {count} {keys_were} deleted at revision {revision}");
            self.record(event, AuditOutcome::Ok, action);
        }
    }

    /// Names the first and the last of the `count` keys of a revision, unless it is compacted.
    fn describe_changed_keys(&self, revision: u64, count: u64) -> Option<String> {
        self.service.log.read_stale(|store| {
            let state = store.loaded().ok()?;
            let change = |skip| state.changes(revision, skip).next().filter(|change| change.revision == revision);
            Some(describe_bounds(change(0)?.key, change(count as usize - 1)?.key))
        })
    }
}

/// A deletion for the audit log, with the number of keys that it has removed.
struct Deletion {
    action: String,
    count: u64,
}

fn describe_bounds(first: &[u8], last: &[u8]) -> String {
    format!(" (first key {}, last key {})", quote_key(first), quote_key(last))
}

/// Describes what a transaction has deleted: each range, and the single keys together. The largest
/// deletion comes first, because only the first ones get their own line.
fn describe_deletions(blocks: &[Block<'_>], result: &TxnResult) -> Vec<Deletion> {
    let mut deletions = Vec::new();
    let mut single_keys = Vec::new();
    let mut executed = vec![(&blocks[0], result)];
    while let Some((block, result)) = executed.pop() {
        for operation in block.branch(result.succeeded).iter().zip(&result.results) {
            match operation {
                (_, OpResult::Deleted { count: 0, .. }) => {}
                (Op::Delete { keys: KeyRange::One(key), .. }, OpResult::Deleted { .. }) => single_keys.push(key),
                (Op::Delete { keys, .. }, OpResult::Deleted { count, .. }) => {
                    deletions.push(Deletion { action: format!("delete {keys}"), count: *count });
                }
                (Op::Txn(nth) | Op::Step(nth), OpResult::Txn(inner)) => executed.push((&blocks[*nth as usize], inner)),
                _ => {}
            }
        }
    }
    if let Some(first) = single_keys.iter().min()
        && let Some(last) = single_keys.iter().max()
    {
        let action = format!("delete a list of keys{}", describe_bounds(first, last));
        deletions.push(Deletion { action, count: single_keys.len() as u64 });
    }
    deletions.sort_by_key(|deletion| Reverse(deletion.count));
    deletions
}

/// Describes a request by what it needs. It shows no value and no password.
struct AuditAction<'a>(Requirement<'a>);

impl Display for AuditAction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Requirement::User | Requirement::Writer => f.write_str("send a request"),
            Requirement::Root => f.write_str("act as root"),
            Requirement::RootTo(action) => f.write_str(action),
            Requirement::OwnUser(_) | Requirement::OwnRole(_) => f.write_str("read a user or a role"),
            Requirement::Read(keys) => write!(f, "read {keys}"),
            Requirement::Write(keys) => write!(f, "write {keys}"),
            Requirement::ReadLease(lease) => write!(f, "read the lease {lease}"),
            Requirement::Txn(blocks) => describe_txn(blocks, f),
            Requirement::Command(command) => describe_command(command, f),
        }
    }
}

/// Describes a transaction by the ranges that it deletes, or else by its first operation.
fn describe_txn(blocks: &[Block<'_>], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if deleted_ranges(blocks).count() > 1 {
        let mut ranges = deleted_ranges(blocks);
        let first = ranges.next().expect("there are several");
        let more = ranges.count();
        return write!(f, "delete {first} and {more} more {}", if more == 1 { "range" } else { "ranges" });
    }
    match (deleted_ranges(blocks).next(), blocks.iter().flat_map(Block::ops).next()) {
        (Some(KeyRange::One(_)), _) => f.write_str("delete a list of keys"),
        (Some(keys), _) | (None, Some(Op::Delete { keys, .. })) => {
            write!(f, "delete {keys}")
        }
        (None, Some(Op::Get(query))) => AuditAction(Requirement::Read(&query.keys)).fmt(f),
        (None, Some(Op::Put { key, .. } | Op::Add { key, .. } | Op::Append { key, .. })) => {
            AuditAction(Requirement::Write(&KeyRange::One(key[..].into()))).fmt(f)
        }
        (None, Some(Op::Txn(_) | Op::Step(_)) | None) => f.write_str("run a transaction"),
    }
}

fn describe_command(command: &Command<'_>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match *command {
        Command::Put { key, .. } => AuditAction(Requirement::Write(&KeyRange::One(key.into()))).fmt(f),
        Command::Txn(_) | Command::Script(_) => describe_txn(command.blocks(), f),
        Command::Auth(ref change) => change.fmt(f),
        Command::Compact { revision } => write!(f, "compact the history before revision {revision}"),
        Command::Alarm { member: Some(_) } => f.write_str("raise the NOSPACE alarm"),
        Command::Alarm { member: None } => f.write_str("clear the NOSPACE alarm"),
        Command::Grant { .. } | Command::Renew { .. } | Command::OpenLeases { .. } => f.write_str("change a lease"),
        Command::Revoke { lease } => write!(f, "revoke the lease {lease}"),
        Command::IssueToken(_) => f.write_str("get a token"),
        Command::RevokeToken(_) => f.write_str("log out"),
        Command::Settings { .. } | Command::RenewTokens(_) | Command::RecordBackup { .. } | Command::CloseLeases(_) => {
            f.write_str("act as a member")
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use raftkv_channels::Request;
    use raftkv_log::{Failure, MemberId, Rejection, Space};

    use super::*;
    use crate::testing::{Member, caller};

    /// Returns a member with this many keys under each of the prefixes 1 and 2.
    fn member_with(keys: u8) -> Member {
        let member = Member::start();
        for key in (0..keys).flat_map(|key| [[1, key], [2, key]]) {
            member.apply(member.service.position().index + 1, Command::Put { key: &key, value: b"v" });
        }
        member
    }

    fn client(number: u8) -> Caller {
        Caller { address: ([10, 0, 0, number], 1).into(), ..caller() }
    }

    fn delete(prefix: u8) -> Block<'static> {
        Block {
            then: vec![Op::Delete { keys: KeyRange::Prefix(vec![prefix].into()), prev: false }],
            ..Block::default()
        }
    }

    fn increment() -> Block<'static> {
        Block { then: vec![Op::Add { key: b"n".into(), by: 1 }], ..Block::default() }
    }

    fn records(member: &Member) -> Vec<String> {
        let recent = member.service.audit.recent.lock();
        recent
            .iter()
            .map(|(source, count)| format!("{count} {:?} {}", source.outcome, source.address.unwrap()))
            .collect()
    }

    /// With 200 keys, the store defers each deletion.
    #[tokio::test(start_paused = true)]
    async fn scripts_of_one_batch_keep_their_callers() {
        raftkv_base::blocking::in_place();
        for (keys, first) in [(1, increment()), (200, increment()), (1, Block::default()), (200, Block::default())] {
            let mut member = member_with(keys);
            let service = member.service.clone();
            let run = async |(number, block): (u8, Block<'static>)| {
                service.session(&client(number)).run_scripts(1, move |txn, _| txn.run(block.clone()).is_ok()).await
            };
            member.serve(join_all([(9, first), (1, delete(1)), (2, delete(2))].map(run)), Member::commit).await;
            assert_eq!(records(&member), ["1 Ok 10.0.0.1", "1 Ok 10.0.0.2"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retry_with_stored_result_is_not_recorded() {
        let mut member = member_with(200);
        let service = member.service.clone();
        for caller in [1, 2].map(client) {
            member
                .serve(service.session(&caller).transact(vec![delete(1)], Some(b"once")), Member::commit)
                .await
                .unwrap();
        }
        assert_eq!(records(&member), ["1 Ok 10.0.0.1"]);
    }

    /// The disk rejects the batch, and then the deletion is proposed alone.
    #[tokio::test(start_paused = true)]
    async fn deletion_on_a_full_disk_is_recorded_once() {
        for (accepted, expected) in [(Space::Frees, "1 Ok 10.0.0.1"), (Space::Keeps, "1 Failed 10.0.0.1")] {
            let mut member = member_with(1);
            let service = member.service.clone();
            let caller = client(1);
            let mut pipeline = service.session(&caller).pipeline();
            pipeline.push(vec![delete(1)]);
            pipeline.push(vec![increment()]);
            let deleted = member.serve(pipeline.next(), |member, request| match request {
                Request::Write { command, reply, .. } if Envelope::decode(&command).unwrap().space() != accepted => {
                    reply.send(Err(Failure::Rejected(Rejection::DiskFull { member: MemberId(1) }))).unwrap();
                }
                other => member.commit(other),
            });
            assert_eq!(deleted.await.unwrap().is_ok(), accepted == Space::Frees);
            assert_eq!(records(&member), [expected]);
        }
    }

    #[test]
    fn flood_hides_no_event_of_another_source() {
        let audit = Audit::default();
        let lines = |event, user: &str, address: u32, count| {
            let user = Some(user.to_owned());
            let address = Some(IpAddr::V4(address.into()));
            let source = || AuditSource { event, outcome: AuditOutcome::Ok, user: user.clone(), address };
            (0..count).filter(|_| audit.count(source())).count() as u64
        };
        let flood: u64 = (0..1000).map(|address| lines(AuditEvent::Access, "flood", address, 20)).sum();
        assert_eq!(flood, (SOURCES_MAX as u64 + 1) * LINES_MAX);
        assert_eq!([lines(AuditEvent::Delete, "app", 1, 1), lines(AuditEvent::Auth, "root", 1, 1000)], [1, 1000]);
        let summarized: u64 = audit.recent.lock().values().map(|count| count.saturating_sub(LINES_MAX)).sum();
        assert_eq!(flood + summarized, 20_000);
    }
}
