//! A [`Session`] runs operations on behalf of one caller.
//!
//! The sibling modules add the operations. This one has what they share: the permission checks, and
//! the two ways to read the local store.
//!
//! - A *short* read runs under the store's lock, so writes wait for it. A work limit bounds the
//!   keys that it visits and the bytes that it returns.
//! - A read that exceeds this limit starts again as a *long* read, on another thread and on a
//!   copy-on-write clone of the state.

use std::sync::Arc;

use raftkv_base::blocking;
use raftkv_base::rare_paths::{Threshold, count_reached};
use raftkv_memory_budget::{Account, Charge, FairSemaphore, SMALL_BYTES_MAX};
use tokio::sync::RwLock;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::{Caller, Error, Failed, KeyEntry, Revisioned, Service};
use crate::state::{Cost, Denial, Requirement, State, WorkLimit};
use crate::state_machine::{Loading, Store};

/// The limit of a read under the store's lock. It covers a page of 1,000 keys, or the largest
/// value.
const SHORT_READ_KEYS: Threshold = Threshold { normal: 2500, tiny: 2 };
const SHORT_READ_BYTES: Threshold = Threshold { normal: 5 << 20, tiny: 200 };

/// A result is in memory this many times while a front end encodes it.
const RESULT_COPIES: usize = 2;

/// Maximum number of concurrent long reads. Additional reads wait, so that they cannot occupy every
/// CPU.
const LONG_READS_MAX: usize = 2;

/// Limits the long reads, each of which holds a copy of the state.
pub(super) struct LongReads {
    permits: FairSemaphore,
    /// Long reads share this lock, and a defragmentation holds it exclusively.
    pub defragmentation: Arc<RwLock<()>>,
}

impl Default for LongReads {
    fn default() -> Self {
        LongReads { permits: FairSemaphore::new(LONG_READS_MAX), defragmentation: Arc::default() }
    }
}

/// Guards the state during a read. The read must name the permission that it needs before it gets
/// the data. So each read is authorized against the same state from which it is answered.
#[derive(Clone, Copy)]
pub(super) struct Guarded<'a> {
    state: &'a State,
    session: Session<'a>,
}

impl<'a> Guarded<'a> {
    /// Returns the state if the caller meets the requirement.
    pub fn require(self, requirement: Requirement<'_>) -> Result<&'a State, Failed> {
        self.session.authorize_in(self.state, requirement)?;
        Ok(self.state)
    }
}

/// A read of the state that stops when its work limit is used up.
pub(super) trait Read<T>: Fn(Guarded<'_>, &WorkLimit) -> Result<T, Failed> + Send + Sync + 'static {}

impl<T, F: Fn(Guarded<'_>, &WorkLimit) -> Result<T, Failed> + Send + Sync + 'static> Read<T> for F {}

/// Which writes a read must include.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// All writes that any member acknowledged before the read began.
    Linearizable,
    /// The writes that this member has applied. The read does not wait.
    Stale,
}

/// The operations of a caller. All access to the data goes through a session.
#[derive(Debug, Clone, Copy)]
pub struct Session<'a> {
    pub(super) service: &'a Service,
    pub(super) caller: &'a Caller,
    /// When the current write arrived. Only a write with an idempotency key has an age limit.
    pub(super) received_at: Option<Instant>,
}

impl Service {
    /// Returns the operations for this caller.
    pub fn session<'a>(&'a self, caller: &'a Caller) -> Session<'a> {
        caller.account.touch();
        Session { service: self, caller, received_at: None }
    }
}

impl<'a> Session<'a> {
    /// Returns a session for a request that began to arrive at `received_at`. The age of a write
    /// with an idempotency key counts from that time. Without `received_at`, the age counts from
    /// the call that makes the write.
    #[must_use]
    pub fn for_request_from(self, received_at: Option<Instant>) -> Self {
        Session { received_at, ..self }
    }

    /// Returns the account that this session's memory counts toward.
    pub fn account(&self) -> &'a Account {
        &self.caller.account
    }

    /// Returns `value` with the current position of this member.
    pub(super) fn now<T>(&self, value: T) -> Revisioned<T> {
        Revisioned { header: self.service.position(), value }
    }

    /// Checks that the caller may do something. Before it denies a request, the member catches up,
    /// because another member may just have granted the permission.
    ///
    /// The operations of a session make their own checks. A front end calls this to reject a
    /// request before it reads the body, or for a request that needs no session.
    pub async fn authorize(&self, requirement: Requirement<'_>) -> Result<(), Failed> {
        if self.check(requirement).is_ok() {
            return Ok(());
        }
        // Without a leader, an anonymous client is denied immediately. A browser prompts for a
        // password only after a denial, and the user must be able to log in at a member without a
        // quorum.
        if self.caller.login.is_some() || self.service.leadership().leader.is_some() || self.must_wait_for_users() {
            self.wait_for(Consistency::Linearizable).await?;
        }
        let Err(denial) = self.check(requirement) else { return Ok(()) };
        self.service.log.read_stale(|store| {
            let failed = match store.loaded() {
                Ok(state) => self.denied_in(state, denial, requirement),
                Err(Loading) => self.deny(denial, requirement).into(),
            };
            Err(failed.at(self.service.header(store)))
        })
    }

    /// Assigns the connection to the caller's user if the login is valid, as each authorized
    /// request does. This removes the 1 MiB limit that applies before login.
    pub fn assign_connection_to_user(&self) {
        // Only the side effect matters: a successful check assigns the connection.
        self.is_permitted(Requirement::User);
    }

    /// Returns whether the caller may do something, as far as this member knows.
    pub fn is_permitted(&self, requirement: Requirement<'_>) -> bool {
        self.check(requirement).is_ok()
    }

    /// Like [`Session::authorize`], on the local state. On success, it also assigns the connection
    /// to the caller's user.
    pub(super) fn check(&self, requirement: Requirement<'_>) -> Result<(), Denial> {
        if self.must_wait_for_users() {
            return Err(Denial::UnknownUser);
        }
        self.service.log.read_stale(|store| {
            self.caller.authorize_at(store, requirement)?;
            // While authentication is off, names are unverified, so all clients count as one user.
            self.account().set_user(if store.auth().is_enabled() { self.caller.identity().user } else { "" });
            Ok(())
        })
    }

    /// Returns whether this member cannot tell yet what the caller may do. See
    /// [`AuthOptions::lacks_users`](super::AuthOptions::lacks_users).
    fn must_wait_for_users(&self) -> bool {
        self.service.auth_startup.lacks_users() && !self.caller.has_root_certificate()
    }

    /// Checks that the caller may do something in `state`, and records a denial.
    pub(super) fn authorize_in(&self, state: &State, requirement: Requirement<'_>) -> Result<(), Failed> {
        self.caller.authorize(state, requirement).map_err(|denial| self.denied_in(state, denial, requirement))
    }

    /// Runs a lookup on the local store. Writes wait until it returns.
    pub(super) fn read_local<T>(&self, read: impl FnOnce(Guarded<'_>) -> Result<T, Failed>) -> super::Result<T> {
        self.read_store(|store| read(Guarded { state: store.loaded()?, session: *self }))
    }

    /// Runs `read` under the store's lock, and adds the store's position to its result. It checks
    /// no permission.
    pub(super) fn read_store<T>(&self, read: impl FnOnce(&Store) -> Result<T, Failed>) -> super::Result<T> {
        self.service
            .log
            .read_stale(|store| Revisioned { header: self.service.header(store), value: read(store) })
            .split()
    }

    /// Runs a read of any size on the local store.
    pub(super) async fn read<T: Send + 'static>(&self, read: impl Read<T>) -> super::Result<T> {
        if let Some(result) = self.read_short(&read) { result } else { self.read_long(read).await }
    }

    /// Runs a read under the store's lock. Returns `None` if the read exceeds the work limit of a
    /// short read, or if its result has to wait for memory.
    pub(super) fn read_short<T>(
        &self,
        read: impl FnOnce(Guarded<'_>, &WorkLimit) -> Result<T, Failed>,
    ) -> Option<super::Result<T>> {
        let work_limit = WorkLimit::new(Cost { keys: SHORT_READ_KEYS.get(), bytes: SHORT_READ_BYTES.get() });
        match self.read_local(|state| read(state, &work_limit)) {
            Err(Failed { error: Error::Apply(error), .. }) if error.exceeds_work_limit() => None,
            result if self.account().has_space(RESULT_COPIES * work_limit.spent().bytes) => Some(result),
            Ok(_) | Err(_) => None,
        }
    }

    /// Runs a read on a copy of the state, on another thread, so that writes continue. It may visit
    /// all keys a few times, and return as much as the memory budget allows.
    pub(super) async fn read_long<T: Send + 'static>(&self, read: impl Read<T>) -> super::Result<T> {
        self.read_long_charged(read).await.map(|(result, _)| result)
    }

    /// Like [`Session::read_long`]. It also returns the charge for the result and its encoding.
    pub(super) async fn read_long_charged<T: Send + 'static>(
        &self,
        read: impl Read<T>,
    ) -> Result<(Revisioned<T>, Charge), Failed> {
        let service = self.service.clone();
        let caller = self.caller.clone();
        let read = Arc::new(read);
        // Run the read in a task, because a response stream is not polled while its client does not
        // read. The stream could otherwise be granted a permit, and never use or release it.
        let task = tokio::spawn(async move {
            let session = service.session(&caller);
            let (result, bytes) = session.read_copy(read.clone()).await?;
            let mut charge = caller.account.charge(0);
            if charge.try_grow(bytes) {
                return Ok((result, charge));
            }
            // The budget is exhausted. Free the result, wait for the memory, and read again.
            drop(result);
            charge.grow(bytes).await?;
            let (result, bytes) = session.read_copy(read).await?;
            charge.resize(bytes);
            Ok::<(_, Charge), Failed>((result, charge))
        });
        blocking::finished(AbortOnDropHandle::new(task)).await
    }

    /// Returns the result of a long read, and the memory that it needs.
    async fn read_copy<T: Send + 'static>(&self, read: Arc<impl Read<T>>) -> Result<(Revisioned<T>, usize), Failed> {
        count_reached("service: a long read uses a copy of the state");
        let permit = self.service.long_reads.permits.acquire(self.account()).await;
        let turn = self.service.long_reads.defragmentation.clone().read_owned().await;
        let copy = self.read_store(|store| Ok(store.loaded()?.clone()))?;
        let bytes = self.account().budget().large_bytes_max() / RESULT_COPIES;
        let work_limit = WorkLimit::new(Cost { keys: copy.value.full_read_keys_max(), bytes });
        let service = self.service.clone();
        let caller = self.caller.clone();
        blocking::run(move || {
            let _held = (permit, turn);
            let session = Session { service: &service, caller: &caller, received_at: None };
            // This thread also drops the copy, which may be the last owner of a million keys.
            let result = copy.map(|state| read(Guarded { state: &state, session }, &work_limit)).split()?;
            Ok((result, RESULT_COPIES * work_limit.spent().bytes))
        })
        .await
    }

    /// Waits at a read barrier if the read must be linearizable.
    pub(super) async fn wait_for(&self, consistency: Consistency) -> Result<(), Failed> {
        match consistency {
            Consistency::Linearizable => Ok(self.service.caught_up().await?),
            Consistency::Stale => Ok(self.service.log.check_stale_read().await?),
        }
    }
}

/// Attaches a large charge to an entry of a result. The memory then stays charged until a front end
/// has encoded and dropped that result.
pub(super) fn attach_to_result(charge: Charge, entry: Option<&mut KeyEntry>) {
    if charge.bytes() > SMALL_BYTES_MAX
        && let Some(entry) = entry
    {
        entry.key = charge.attach(std::mem::take(&mut entry.key));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::timeout;

    use super::{Guarded, LONG_READS_MAX, WorkLimit};
    use crate::testing::Member;
    use crate::{Block, Compare, Error, KEY_BYTES_MAX, KeyRange, Op, Operand, Query, Relation};

    #[tokio::test]
    async fn long_read_has_the_size_limit_of_a_write() {
        let get = Op::Get(Query::new(KeyRange::One(vec![7; KEY_BYTES_MAX].into())));
        let when =
            vec![
                Compare { keys: KeyRange::One(b"k".into()), relation: Relation::Equal, operand: Operand::Version(0) };
                3000
            ];
        let read = Member::start()
            .session()
            .read_stale(vec![Block { when, then: vec![get; 1100], or_else: Vec::new() }])
            .await;
        assert_eq!(read.unwrap_err().error, Error::TxnTooLarge);
    }

    #[tokio::test]
    async fn defragmentation_gets_a_turn_between_long_reads() {
        let member = Member::start();
        let session = member.session();
        let keep_reading = async || {
            loop {
                session.read_long(|_: Guarded<'_>, _: &WorkLimit| Ok(())).await.unwrap();
            }
        };
        let defragment = async {
            for _ in 0..200 {
                tokio::task::yield_now().await;
                let _paused = member.service.pause_long_reads().await;
                assert!(!member.service.data_memory().has_copies);
            }
        };
        tokio::select! {
            biased;
            _ = join_all([(); 8].map(|()| keep_reading())) => {}
            () = defragment => {}
        }
    }

    /// Their clients have stopped reading, so nothing polls these reads again.
    #[tokio::test(start_paused = true)]
    async fn stalled_long_reads_do_not_block_others() {
        const WAIT: Duration = Duration::from_secs(1);
        let member = Member::start();
        let session = member.session();
        let busy =
            join_all([(); LONG_READS_MAX].map(|()| member.service.long_reads.permits.acquire(session.account()))).await;
        let mut stalled =
            [(); LONG_READS_MAX].map(|()| Box::pin(session.read_long(|_: Guarded<'_>, _: &WorkLimit| Ok(()))));
        for read in &mut stalled {
            assert!(timeout(WAIT, read).await.is_err(), "the read waits for a permit");
        }
        drop(busy);
        timeout(WAIT, session.read_long(|_: Guarded<'_>, _: &WorkLimit| Ok(())))
            .await
            .expect("the permits are released")
            .unwrap();
    }
}
