//! The service of one member: what each operation means, independent of the client protocol.
//!
//! The front ends (HTTP, etcd and Redis) call it through a [`Session`]. Writes go through the
//! replicated log, and reads use the local store. A read or a write is *long* if it exceeds the
//! ordinary work limit. Only a few long ones run at a time.
//!
//! Each feature has a folder or a file, which adds its operations to [`Session`] and owns its fields
//! of [`Shared`]:
//!
//! ```text
//! writes/     put, transact, compact         pipeline/   Redis's pipelines and scripts
//! reads/      get, list, history             auth/       users, roles and logins
//! watch/      delivers changes to watchers   audit.rs    who did what
//! leases/     keys that expire               limits/     the quota and the memory
//! locks/      locks and elections            cluster/    members, status and health
//! undo/       takes a revision back          backups/    copies of the store
//! erasure.rs  snapshots on request, and deleted data in the files
//! ```
//!
//! The features share the remaining files:
//!
//! ```text
//! session.rs  permissions and local reads    revisioned.rs   a result and its revision
//! caller.rs   the client of a request        error.rs        why an operation failed
//! denial.rs   the permission that it lacks   retry.rs        when to propose again
//! check_timer.rs  paces background checks
//! ```

mod audit;
mod auth;
pub(crate) mod backups;
mod caller;
mod check_timer;
mod cluster;
mod denial;
mod erasure;
mod error;
mod leases;
mod limits;
mod locks;
mod pipeline;
mod reads;
mod retry;
mod revisioned;
mod session;
pub mod undo;
mod watch;
mod writes;

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

pub use raftkv_json_types::{Hashes, MemoryStatus, Status};
use raftkv_log::Handle;
pub use raftkv_log::status::{MemberStatus, NodeStatus};
pub use raftkv_log::{
    ChangeFailure, ClusterChange, ClusterId, Conflict, JoinRequest, Leadership, Member, MemberId, PeerUrl, Profile,
    Rejection, URLS_MAX,
};

pub use self::audit::{AuditCounts, AuditEvent, AuditOutcome};
pub use self::auth::enable::{AuthOptions, EnableAuth};
pub use self::auth::login::Credentials;
pub use self::auth::passwords::LastPassword;
pub use self::auth::policy::{Hasher, LoginPolicy, TokenTtl};
pub use self::auth::users::AuthStatus;
pub use self::backups::{Backup, BackupEncoder};
pub use self::caller::{Caller, Login};
pub use self::cluster::members::{ListedMember, Membership};
pub use self::cluster::status::StoreStats;
pub use self::denial::Lack;
pub use self::error::{Error, Outcome};
pub use self::leases::LeaseStatus;
pub use self::limits::memory::{DataMemory, HEADROOM_DIVISOR};
pub use self::locks::LockKey;
pub use self::pipeline::script::context::TxnContext;
pub use self::pipeline::{Pipeline, PipelineError};
pub use self::reads::List;
pub use self::reads::lists::{ListParts, Part, rest_after};
pub use self::revisioned::{Failed, Header, Result, Revisioned};
pub use self::session::{Consistency, Session};
pub use self::undo::{Repeat, RunningUndo, Undo, UndoError};
pub use self::watch::{Event, Events, WatchPosition, Watcher};
pub use self::writes::{check_key, fits_log_entry};
pub use crate::clocks::{StoreInstant, StoreTime};
pub use crate::command::{
    Access, AuthChange, Block, Bounds, Compare, JournalChange, JournalPosition, KEY_BYTES_MAX, KeyRange, LeaseOption,
    OPS_MAX, Op, Operand, Order, OrderBy, PasswordHash, Query, Relation,
};
use crate::state::Summary;
pub use crate::state::{
    ApplyError, AuthError, Author, Denial, EntryRef, Expiry, HistoryCursor, HistoryQuery, Journal, KeyCount, KeyEntry,
    KeyValue, Moment, OldestMoment, OpResult, Page, PastChange, Requirement, Revisions, Role, TxnResult, User,
};
use crate::state_machine::Store;

/// How long a long write or a script may wait for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The key-value service of one member. [`Service::session`] returns the operations of a caller.
///
/// Clones share the same member.
#[derive(Debug, Clone)]
pub struct Service(Arc<Shared>);

/// What the clones of a [`Service`] share. Each feature defines the types of its own fields.
pub struct Shared {
    id: MemberId,
    pub(crate) log: Handle<Store>,
    limits: limits::Limits,
    long_reads: session::LongReads,
    long_writes: writes::LongWrites,
    watchers: Arc<watch::Watchers>,
    locks: locks::Locks,
    undos: undo::Undos,
    scripts: pipeline::script::ScriptScheduler,
    logins: auth::login::Logins,
    auth_startup: auth::enable::AuthStartup,
    audit: audit::Audit,
    cluster: cluster::Cluster,
    downloads: backups::Downloads,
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
        Service(Arc::new(Shared {
            id,
            limits: limits::Limits::new(value_bytes_max),
            long_reads: session::LongReads::default(),
            long_writes: writes::LongWrites::new(),
            watchers: Arc::default(),
            locks: locks::Locks::default(),
            undos: undo::Undos::default(),
            scripts: pipeline::script::ScriptScheduler::new(claims),
            logins: auth::login::Logins::new(auth.logins, auth.hashing_bytes_max),
            auth_startup: auth::enable::AuthStartup::new(&auth),
            audit: audit::Audit::default(),
            cluster: cluster::Cluster::new(id, &log),
            downloads: backups::Downloads::default(),
            log,
        }))
    }

    /// Returns another service on the same log, with a fixed quota of its own.
    #[cfg(any(debug_assertions, feature = "testing"))]
    pub fn quota(self, bytes_max: u64) -> Self {
        let log = self.log.clone().with_setting(crate::settings::QUOTA_BYTES, bytes_max);
        Service::new(self.id, log, self.value_bytes_max())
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
            self.limits.quota.monitor(&self.log),
            self.logins.renew_tokens(&self.log),
            self.logins.notify_revocations(&self.log, &self.watchers),
            self.audit.write_summaries(),
        );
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
        leases::expire_missed_deadlines(&self.log).await.map_err(Error::NotApplied)?;
        self.bootstrap_auth().await?;
        self.auth_startup.on_caught_up();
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
}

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

#[cfg(test)]
mod tests;
