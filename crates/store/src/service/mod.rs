//! The service of one member: what each operation means, independent of the client protocol.
//!
//! The front ends (HTTP, etcd and Redis) call it through a [`Session`]. Writes go through the
//! replicated log, and reads use the local store. A read or a write is *long* if it exceeds the
//! ordinary work limit. Only a few long ones run at a time.
//!
//! ```text
//! session.rs      the operations of one caller   revisioned.rs      a result and its revision
//! operations/     what each of them means        error.rs           why an operation failed
//! caller.rs       the client of a request        retry.rs           when to propose again
//! auth/           users, roles and logins        limits/            the quota and the memory
//! audit.rs        who did what                   leader_entries.rs  the leader's own entries
//! watch/          delivers changes to watchers   backup_source.rs   serves scheduled backups
//! check_timer.rs  paces background checks        renewals/          leases in the leader's memory
//! undo/           the rules of an undo           write_plan.rs      what a write waits for
//! long_writes.rs  long writes that share a commit
//! ```

mod audit;
mod auth;
pub(crate) mod backup_source;
mod caller;
mod check_timer;
mod denial;
mod error;
mod leader_entries;
mod limits;
mod long_writes;
mod operations;
mod renewals;
mod retry;
mod revisioned;
mod session;
pub mod undo;
mod watch;
mod write_plan;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_base::Preemptible;
pub use raftkv_json_types::{Hashes, MemoryStatus, Status};
use raftkv_log::Handle;
pub use raftkv_log::status::{MemberStatus, NodeStatus};
pub use raftkv_log::{
    ChangeFailure, ClusterChange, ClusterId, Conflict, JoinRequest, Leadership, Member, MemberId, PeerUrl, Profile,
    Rejection, URLS_MAX,
};
use raftkv_memory_budget::FairSemaphore;
use tokio::sync::{RwLock, Semaphore};

use self::audit::Audit;
pub use self::audit::{AuditCounts, AuditEvent, AuditOutcome};
pub use self::auth::enable::{AuthOptions, EnableAuth};
pub use self::auth::login::Credentials;
use self::auth::login::Logins;
pub use self::auth::passwords::LastPassword;
pub use self::auth::policy::{Hasher, LoginPolicy, TokenTtl};
pub use self::auth::users::AuthStatus;
pub use self::caller::{Caller, Login};
pub use self::denial::Lack;
pub use self::error::{Error, Outcome};
pub use self::limits::memory::{DataMemory, HEADROOM_DIVISOR};
use self::limits::quota::{self, AlarmCause, Quota};
use self::long_writes::LongWrites;
pub use self::operations::backup::{Backup, BackupEncoder};
pub use self::operations::leases::LeaseStatus;
pub use self::operations::lists::{ListParts, Part, rest_after};
pub use self::operations::lock::LockKey;
use self::operations::members::PeerReports;
pub use self::operations::members::{ListedMember, Membership};
pub use self::operations::pipeline::{Pipeline, PipelineError};
pub use self::operations::reads::List;
pub use self::operations::script::context::TxnContext;
pub use self::operations::undo::{Repeat, RunningUndo, Undo, UndoError};
use self::operations::verdict::ServerProblems;
pub use self::operations::writes::{check_key, fits_log_entry};
pub use self::revisioned::{Failed, Header, Result, Revisioned};
pub use self::session::{Consistency, Session};
pub use self::watch::{Event, Events, WatchPosition, Watcher};
pub use crate::clocks::{StoreInstant, StoreTime};
pub use crate::command::{
    Access, AuthChange, Block, Bounds, Compare, JournalChange, JournalPosition, KEY_BYTES_MAX, KeyRange, LeaseOption,
    OPS_MAX, Op, Operand, Order, OrderBy, PasswordHash, Query, Relation,
};
use crate::settings::{self, QUOTA_BYTES};
use crate::state::Summary;
pub use crate::state::{
    ApplyError, AuthError, Author, Denial, EntryRef, Expiry, HistoryCursor, HistoryQuery, Journal, KeyCount, KeyEntry,
    KeyValue, Moment, OldestMoment, OpResult, Page, PastChange, Requirement, Revisions, Role, TxnResult, User,
};
use crate::state_machine::{Claims, Store};

/// How long a long write or a script may wait for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of concurrent long reads. Additional reads wait, so that they cannot occupy every
/// CPU.
const LONG_READS_MAX: usize = 2;

/// Maximum number of concurrent backup downloads, each of which holds a copy of the state.
/// Additional downloads wait. The limits of the client port bound that queue.
const DOWNLOADS_MAX: usize = 1;

/// Maximum number of concurrent undos, which outlive their requests. Additional undos wait, so that
/// a repeated one sees the result of the first. The limits of the client port bound that queue.
const UNDOS_MAX: usize = 1;

/// Returns the hashes of the store, or `None` if the caller lacks the role `root`.
fn hashes_for(caller: &Caller, store: &Store) -> Option<Hashes> {
    if caller.authorize_at(store, Requirement::Root).is_err() {
        return None;
    }
    Some(Hashes {
        state_hash: format!("{:016x}", store.summary().content_hash),
        log_hash: format!("{:016x}", store.summary().log_hash),
    })
}

/// The key-value service of one member. [`Service::session`] returns the operations of a caller.
///
/// Clones share the same member.
#[derive(Debug, Clone)]
pub struct Service(Arc<Shared>);

/// What the clones of a [`Service`] share. A field has an `Arc` of its own only if it is also held
/// without the service, for example by a permit.
pub struct Shared {
    id: MemberId,
    pub(crate) log: Handle<Store>,
    value_bytes_max: usize,
    watchers: Arc<watch::Watchers>,
    quota: Quota,
    /// Long reads share this lock, and a defragmentation holds it exclusively.
    defragmentation: Arc<RwLock<()>>,
    memory: Mutex<Option<MemoryStatus>>,
    /// The keys that are reserved for the next attempt of a script.
    claims: Arc<Claims>,
    poll_writes: operations::lock::PollWrites,
    lock_queues: operations::lock::Queues,
    logins: Logins,
    /// Whether this member must still enable authentication if the cluster turns out to be new.
    may_bootstrap_auth: AtomicBool,
    /// Whether it must still do so in an existing store. Requests wait here while one of them does.
    is_being_secured: tokio::sync::Mutex<bool>,
    /// Whether this member is new, and has yet to catch up with its cluster.
    lacks_users: Preemptible<AtomicBool>,
    audit: Audit,
    peer_reports: PeerReports,
    server_problems: Arc<ServerProblems>,
    long_reads: FairSemaphore,
    long_writes: LongWrites,
    downloads: Arc<Semaphore>,
    undos: FairSemaphore,
    scheduler: operations::script::ScriptScheduler,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Deref for Service {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl Service {
    /// Like [`Service::with_auth`], for a member that leaves authentication to its operator.
    pub fn new(id: MemberId, log: Handle<Store>, value_bytes_max: usize) -> Self {
        Service::with_auth(id, log, value_bytes_max, AuthOptions::default())
    }

    /// Returns the service of member `id`. The caller must also spawn [`Service::run`] and
    /// [`Service::lead`]. Otherwise watches do not wake and leases do not expire.
    pub fn with_auth(id: MemberId, log: Handle<Store>, value_bytes_max: usize, auth: AuthOptions) -> Self {
        let claims = log.read_stale(|store| store.claims.clone());
        let is_being_secured = auth.enable == EnableAuth::InExistingStore;
        Service(Arc::new(Shared {
            id,
            server_problems: ServerProblems::attach(id, &log),
            log,
            value_bytes_max,
            watchers: Arc::default(),
            quota: Quota::default(),
            defragmentation: Arc::default(),
            memory: Mutex::default(),
            claims,
            poll_writes: Default::default(),
            lock_queues: Default::default(),
            logins: Logins::new(auth.logins, auth.hashing_bytes_max),
            may_bootstrap_auth: (auth.enable != EnableAuth::Never).into(),
            is_being_secured: is_being_secured.into(),
            // While the store is being secured, even a stale read must wait for the decision.
            lacks_users: Preemptible::new((auth.lacks_users || is_being_secured).into()),
            audit: Audit::default(),
            peer_reports: PeerReports::default(),
            long_reads: FairSemaphore::new(LONG_READS_MAX),
            long_writes: LongWrites::new(),
            downloads: Arc::new(Semaphore::new(DOWNLOADS_MAX)),
            undos: FairSemaphore::new(UNDOS_MAX),
            scheduler: Default::default(),
        }))
    }

    /// Returns another service on the same log, with a fixed quota of its own.
    #[cfg(any(debug_assertions, feature = "testing"))]
    pub fn quota(self, bytes_max: u64) -> Self {
        Service::new(self.id, self.log.clone().with_setting(QUOTA_BYTES, bytes_max), self.value_bytes_max)
    }

    /// Wakes watchers, monitors the quota, and renews tokens.
    ///
    /// These jobs share a task, and therefore share tokio's cooperative scheduling budget, which
    /// one busy job can use up. The `join!` must not be `biased`, so that it rotates which job is
    /// polled first.
    pub async fn run(&self) {
        tokio::join!(
            watch::dispatch(&self.log, &self.watchers),
            watch::release_backlog(&self.log, &self.watchers),
            self.quota.monitor(&self.log),
            self.logins.renew_tokens(&self.log),
            self.logins.notify_revocations(&self.log, &self.watchers),
            self.audit.write_summaries(),
        );
    }

    /// Renews and expires leases whenever this member is the leader. Returns when the member stops.
    ///
    /// Run this in its own task, so that renewals do not have to wait while thousands of watchers
    /// are woken.
    pub async fn lead(self) {
        let log = &self.log;
        log.while_leading(|term| async move {
            tokio::join!(leader_entries::run(log, term), renewals::run(log, term));
        })
        .await;
    }

    /// Returns the store's time. See [`Handle::now`] for its precision.
    pub fn now(&self) -> StoreTime {
        self.log.read_stale(|store| store.summary().time_at(self.log.now()))
    }

    /// Returns the ID of this member.
    pub fn id(&self) -> MemberId {
        self.id
    }

    /// Returns the cluster ID if this member already knows it.
    pub fn known_cluster_id(&self) -> Option<ClusterId> {
        self.log.cluster_id()
    }

    /// Returns the store's approximate size in memory, in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.log.read_stale(|store| store.summary().size_bytes)
    }

    /// Returns the member that the `NOSPACE` alarm names, or `None` if there is no alarm.
    ///
    /// An alarm that an operator has raised comes first. Otherwise, a full store names the voter
    /// whose memory caps the quota, or this member if there is no such voter.
    pub fn alarm(&self) -> Option<MemberId> {
        match quota::alarm_cause(&self.log)? {
            AlarmCause::Operator { member } => Some(member),
            AlarmCause::Quota => Some(self.quota_capped_by().unwrap_or(self.id)),
        }
    }

    /// Returns the voter whose memory keeps the quota below another voter's value.
    fn quota_capped_by(&self) -> Option<MemberId> {
        self.log.read_settings(|settings| settings.capped_by(QUOTA_BYTES))
    }

    /// Returns whether writes that take space are rejected.
    pub fn is_full(&self) -> bool {
        self.alarm().is_some()
    }

    /// Returns the size at which the store is full.
    pub fn quota_bytes(&self) -> u64 {
        quota::quota_bytes(&self.log)
    }

    /// Returns how much the history can grow before it drops a change after `revision`.
    pub fn history_room_bytes(&self, revision: u64) -> std::result::Result<u64, Error> {
        self.log.read_stale(|store| Ok(store.loaded()?.history_room_bytes(revision)))
    }

    /// Returns whether the history has all changes after `revision`, with the values that they have
    /// replaced.
    pub fn has_changes_after(&self, revision: u64) -> bool {
        self.log.read_stale(|store| store.loaded().is_ok_and(|state| state.has_changes_after(revision)))
    }

    /// Returns the size of the largest accepted value, in bytes.
    pub fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// Returns the cluster ID. A member that has just started may have to wait for it.
    pub async fn cluster_id(&self) -> std::result::Result<ClusterId, Error> {
        if self.log.cluster_id().is_none() {
            self.caught_up().await?;
        }
        Ok(self.log.cluster_id().expect("the cluster ID is committed before the first read"))
    }

    /// Waits until this member has applied all entries that were committed before the call. Fails
    /// if there is no leader within the request timeout, or if this member does not catch up.
    pub async fn caught_up(&self) -> std::result::Result<(), Error> {
        self.log.barrier().await.map_err(Error::NotApplied)?;
        leader_entries::expire_missed_deadlines(&self.log).await.map_err(Error::NotApplied)?;
        self.bootstrap_auth().await?;
        // Load before storing: every read runs this, and must not write to a shared cache line.
        if self.lacks_users.load(Ordering::Acquire) {
            self.lacks_users.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Returns whether the discovery report needs no credentials.
    ///
    /// Without TLS, a machine that joins has none, and the peer port gives the same report to anyone.
    /// A client port with TLS may face a wider network than the peer port, so it requires a user.
    pub fn is_discovery_open(&self) -> bool {
        !self.log.has_tls()
    }

    /// Returns the term and the leader that this member knows.
    pub fn leadership(&self) -> Leadership {
        self.log.leadership()
    }

    /// Returns a receiver that sees each change of term or leader.
    pub fn watch_leadership(&self) -> tokio::sync::watch::Receiver<Leadership> {
        self.log.watch_leadership()
    }

    /// Returns the position up to which this member has applied the log.
    pub fn position(&self) -> Header {
        self.log.read_stale(|store| self.header(store))
    }

    /// Waits until this member has applied a revision. After the store has stopped, it waits
    /// forever.
    pub async fn wait_for_revision(&self, revision: u64) {
        wait_until(&self.log, |store| store.summary().revision >= revision).await;
    }

    fn header(&self, store: &Store) -> Header {
        let Summary { applied, revision, .. } = store.summary();
        Header { index: applied, term: self.leadership().term, revision }
    }

    /// Returns the status of this member, without hashes. It needs no quorum.
    pub async fn status(&self) -> std::result::Result<Status, Error> {
        self.status_for(None).await
    }

    /// Returns only the log's part of [`Service::status`], which costs less.
    pub async fn node_status(&self) -> std::result::Result<NodeStatus, Error> {
        self.log.status().await.map_err(Error::NotApplied)
    }

    /// Like [`Service::status`], with the hashes if the caller may see them.
    async fn status_for(&self, caller: Option<&Caller>) -> std::result::Result<Status, Error> {
        let node = self.node_status().await?;
        let quota_bytes = self.quota_bytes();
        let is_full = self.is_full();
        let settings = self.log.read_settings(settings::statuses);
        let (summary, hashes) =
            self.log.read_stale(|store| (store.summary(), caller.and_then(|caller| hashes_for(caller, store))));
        let oldest = self.log.read_stale(|store| store.loaded().ok().map(|state| state.oldest_moment()));
        // A store has no time before its first write.
        let oldest = oldest.filter(|oldest| oldest.unix_millis > 0);
        Ok(Status {
            is_full,
            quota_room_bytes: quota_bytes.saturating_sub(summary.size_bytes),
            memory: self.memory(),
            node,
            settings,
            applied: summary.applied,
            hashes,
            revision: summary.revision,
            compacted: summary.compacted,
            history_ms: oldest.map(|oldest| self.now().unix_millis.saturating_sub(oldest.unix_millis)),
            keys: summary.keys,
            leases: summary.leases,
            backup: None,
        })
    }

    /// Returns statistics of the local store, for metrics.
    pub fn stats(&self) -> StoreStats {
        let Summary { applied, keys, revision, compacted, size_bytes, leases, .. } =
            self.log.read_stale(Store::summary);
        let watchers = self.watchers.count();
        let canceled_watchers = self.watchers.canceled();
        StoreStats { applied, keys, revision, compacted, size_bytes, leases, watchers, canceled_watchers }
    }

    /// Returns how often each kind of audit event has had each outcome on this member.
    pub fn audit_counts(&self) -> AuditCounts {
        self.audit.counts.lock().clone()
    }

    /// Returns whether clients must log in, as far as this member has applied the log.
    pub fn is_auth_enabled(&self) -> bool {
        self.log.read_stale(|state| state.auth().is_enabled())
    }
}

/// Statistics of a member's store. Unlike [`Status`], they are available while the node is
/// busy.
#[derive(Debug, Clone, Copy)]
pub struct StoreStats {
    /// Index of the last applied entry.
    pub applied: u64,
    /// The number of keys.
    pub keys: usize,
    /// The store's current revision.
    pub revision: u64,
    /// The oldest revision that can be read.
    pub compacted: u64,
    /// The size that counts for the quota.
    pub size_bytes: u64,
    /// The number of leases.
    pub leases: usize,
    /// The open watches on this member.
    pub watchers: usize,
    /// Watchers that have ended so far because the history's limit dropped changes that they
    /// needed.
    pub canceled_watchers: u64,
}

#[cfg(test)]
mod tests;

/// Waits until this member's store meets a condition. After the store has stopped, it waits
/// forever.
async fn wait_until(log: &Handle<Store>, condition: impl Fn(&Store) -> bool) {
    let mut changes = log.watch_state();
    while !log.read_stale(&condition) {
        if changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
