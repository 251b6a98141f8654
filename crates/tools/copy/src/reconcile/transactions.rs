//! Checks and sends the transactions of `revert`, `import` and `undo`.

use bytesize::ByteSize;
use raftkv_base::counted;
use raftkv_client::{Client, Compare, Error, Keys, Op, OpPut, OpResult, Range, Relation, Txn};
use raftkv_store::undo::{Counts, Difference, TXN_KEYS_MAX, TxnSize, batches, nested_requests, pieces};

use crate::error::{CopyError, Result};
use crate::observer::{KeyCounter, Observer};

/// The search for forbidden keys ends at this many, because each takes a few requests.
const FORBIDDEN_KEYS_MAX: usize = 128;

/// What the cluster accepts.
pub struct Limits {
    pub value_bytes_max: usize,
    /// The most keys in one transaction.
    pub keys_max: usize,
    /// The most operations in one transaction.
    pub ops_max: usize,
    /// How much the history can grow before it drops the revision that the command reads.
    pub history_room_bytes: u64,
}

impl Limits {
    /// Reads the limits from a history page. `revision` is the oldest one that the command needs.
    pub async fn read(client: &Client, range: &Range, revision: u64) -> Result<Self, Error> {
        let since = revision.saturating_sub(1).to_string();
        let page = match client.history(range, Some(&since), 1, None).await {
            // The revision is the oldest one, or it was compacted after this process read it.
            Err(Error::Compacted(_)) => client.history(range, None, 1, None).await?,
            page => page?,
        };
        Ok(Limits {
            value_bytes_max: page.value_bytes_max,
            keys_max: page.txn_ops_max.min(TXN_KEYS_MAX.get()),
            ops_max: page.txn_ops_max,
            history_room_bytes: if page.oldest.revision > revision { 0 } else { page.room_bytes },
        })
    }

    /// Divides writes into transactions.
    pub fn batches<'w, 's>(&self, writes: &'w [Difference<'s>]) -> Vec<&'w [Difference<'s>]> {
        batches(writes, self.keys_max, TxnSize::with)
    }

    /// Returns the further conditions under which one transaction with `writes` makes a whole prefix
    /// equal to the source. The comparison at `revision` has found the keys `equal`.
    ///
    /// For example, one import changes only `a`, and a concurrent one only `b`. Without these
    /// conditions, both succeed, and the prefix is equal to neither source.
    pub fn guards(
        &self,
        prefix: &[u8],
        revision: u64,
        writes: &[Difference<'_>],
        equal: &[(&[u8], u64)],
    ) -> Vec<Compare> {
        let all = Keys::prefix(String::from_utf8_lossy(prefix));
        let size = writes.iter().fold(TxnSize::default(), TxnSize::with);
        let size = equal.iter().fold(size, |size, (key, _)| size.with_bytes(key.len(), 0));
        if !size.fits(self.ops_max) {
            // This misses only a revision that has nothing but deletions.
            return vec![Compare::mod_revision(all, revision + 1).is(Relation::Less)];
        }
        let unchanged = equal.iter().map(|(key, revision)| Compare::mod_revision(*key, *revision));
        unchanged.chain([Compare::create_revision(all, revision + 1).is(Relation::Less)]).collect()
    }
}

/// Tells the user if a change takes several transactions, and what an interruption does.
pub fn warn_unless_atomic(transactions: usize, is_on_member: bool, observer: Observer) {
    if transactions > 1 {
        let interruption = if is_on_member { "the member still finishes it" } else { "run it again" };
        observer.warn(format_args!(
            "this change is not atomic: it takes {transactions} transactions, and clients see each of them. If the \
             command is interrupted, {interruption}"
        ));
    }
}

/// Returns whether the history will still have the current `revision` after these writes. If not,
/// warns about the values that would be lost.
pub async fn check_reversible(
    client: &Client,
    range: &Range,
    revision: u64,
    counts: Counts,
    observer: Observer,
) -> Result<bool, Error> {
    let is_reversible = counts.history_bytes <= Limits::read(client, range, revision).await?.history_room_bytes;
    if !is_reversible && counts.updated + counts.deleted > 0 {
        observer.warn(
            "warning: this change is too large for the history, so only backups could take it back. To keep the \
             current values, first run `raftkv backup FILE`",
        );
    }
    Ok(is_reversible)
}

/// Returns the revision of the last change in `range` up to `revision`, if the history has one.
pub async fn last_change(client: &Client, range: &Range, revision: u64) -> Result<Option<u64>, Error> {
    let mut cursor = None;
    loop {
        let page = client.history(range, None, 1, cursor.as_deref()).await?;
        let found = page.changes.iter().map(|change| change.revision).find(|changed| *changed <= revision);
        cursor = page.cursor;
        if found.is_some() || cursor.is_none() {
            return Ok(found);
        }
    }
}

/// Fails if the store would reach its quota before the last transaction.
pub async fn check_quota(client: &Client, counts: Counts) -> Result<()> {
    let room_bytes = client.status().await?.quota_room_bytes;
    if counts.quota_bytes() > room_bytes {
        return Err(CopyError::Failed(format!(
            "nothing was written; the keys need {}, but the store has room for {}. Delete other keys, or raise \
             the quota",
            ByteSize(counts.quota_bytes()),
            ByteSize(room_bytes)
        )));
    }
    Ok(())
}

/// Returns the first writes that the user may not make, in key order. This changes no key. `lease`
/// returns the lease to which a write attaches its key.
///
/// The writes go into the `else` branch of a transaction without conditions. That branch never
/// runs, but the server still checks its permissions.
pub async fn find_forbidden<'s>(
    client: &Client,
    limits: &Limits,
    writes: &[Difference<'s>],
    lease: impl Fn(&Difference<'s>) -> Option<u64>,
) -> Result<Vec<Difference<'s>>, Error> {
    let mut forbidden = Vec::new();
    if !client.is_auth_enabled().await? {
        return Ok(forbidden);
    }
    // No value is sent, and a deletion needs the same permission as a put.
    let probe = |write: &Difference<'s>| match lease(write) {
        Some(lease) => Op::Put(OpPut::new(write.key(), "").lease(lease)),
        None => Op::delete(write.key()),
    };
    let mut unchecked = batches(writes, limits.keys_max, |size, write| size.with_bytes(write.key().len(), 0));
    unchecked.reverse();
    while forbidden.len() < FORBIDDEN_KEYS_MAX
        && let Some(batch) = unchecked.pop()
    {
        match client.txn(&Txn { or_else: batch.iter().map(probe).collect(), ..Txn::new() }).await {
            Ok(_) => {}
            Err(Error::Forbidden(_)) if batch.len() > 1 => {
                unchecked.extend(batch.chunks(batch.len().div_ceil(2)).rev())
            }
            Err(Error::Forbidden(_)) => forbidden.extend_from_slice(batch),
            Err(error) => return Err(error),
        }
    }
    Ok(forbidden)
}

/// Returns the operation that removes a difference. A put attaches its key to `lease`. Without one,
/// a key with a lease in the source keeps its current lease, and any other key loses it.
pub fn operation(write: &Difference<'_>, lease: Option<u64>, limits: &Limits) -> Op {
    let Some(wanted) = write.wanted else { return Op::delete(write.key()) };
    let keep_ttl = lease.is_none() && wanted.lease != 0;
    let (first, rest) = pieces(&wanted.value, limits.value_bytes_max);
    let put = Op::Put(OpPut { lease, keep_ttl, ..OpPut::new(write.key(), first) });
    if first.len() == wanted.value.len() {
        return put;
    }
    Op::Txn(rest.fold(Txn::new().then(put), |txn, piece| txn.then(Op::append(write.key(), piece))))
}

/// Sends transactions whose writes are conditional on their keys being unchanged.
pub struct Writer<'a> {
    client: &'a Client,
    operation: &'a dyn Fn(&Difference<'_>) -> Op,
    /// Whether a key gets an operation. Any other key only has to be unchanged.
    is_write: fn(&Difference<'_>) -> bool,
    /// Further conditions of each transaction.
    guards: Vec<Compare>,
    progress: KeyCounter,
    /// The writes so far.
    pub counts: Counts,
    /// The cluster's revision after the last transaction.
    pub revision: u64,
    /// Whether no other client has written since the start.
    pub is_undisturbed: bool,
    /// Whether the retry of a batch has taken two transactions.
    pub is_split: bool,
}

impl<'a> Writer<'a> {
    /// Starts to write. The cluster is at `revision`.
    pub fn new(
        client: &'a Client,
        progress: KeyCounter,
        revision: u64,
        operation: &'a dyn Fn(&Difference<'_>) -> Op,
    ) -> Self {
        let counts = Counts::default();
        Writer {
            client,
            operation,
            is_write: |_| true,
            guards: Vec::new(),
            progress,
            counts,
            revision,
            is_undisturbed: true,
            is_split: false,
        }
    }

    /// Writes only the keys for which `is_write` holds. The others keep their conditions.
    pub fn only_if(self, is_write: fn(&Difference<'_>) -> bool) -> Self {
        Writer { is_write, ..self }
    }

    /// Writes only while these conditions hold, too.
    pub fn guarded_by(self, guards: Vec<Compare>) -> Self {
        Writer { guards, ..self }
    }

    /// Writes a batch. Returns `false` if one of its keys has changed, so that none was written.
    pub async fn write_all(&mut self, batch: &[Difference<'_>]) -> Result<bool> {
        let txn = self.conditional(batch);
        let response = self.client.txn(&txn).await.map_err(|error| interrupted(self.counts, error))?;
        let revision = response.revision.unwrap_or(self.revision);
        self.is_undisturbed &= response.succeeded && revision == self.revision + 1;
        self.revision = revision;
        if response.succeeded {
            self.count(batch);
        }
        Ok(response.succeeded)
    }

    /// Writes the unchanged keys of a batch, and returns the others.
    pub async fn write_unchanged<'s>(
        &mut self,
        batch: &[Difference<'s>],
        limits: &Limits,
    ) -> Result<Vec<Difference<'s>>> {
        let mut changed = Vec::new();
        if self.write_all(batch).await? {
            return Ok(changed);
        }
        let requests = nested_requests(batch, limits.ops_max);
        self.is_split |= requests.len() > 1;
        for part in requests {
            let then = part.chunks(1).map(|write| Op::Txn(self.conditional(write))).collect();
            let response = self.client.txn(&Txn { then, ..Txn::new() }).await;
            let response = response.map_err(|error| interrupted(self.counts, error))?;
            self.revision = response.revision.unwrap_or(self.revision);
            for (write, result) in part.chunks(1).zip(response.results) {
                if matches!(result, OpResult::Txn(nested) if nested.succeeded) {
                    self.count(write);
                } else {
                    changed.extend_from_slice(write);
                }
            }
        }
        Ok(changed)
    }

    fn conditional(&self, writes: &[Difference<'_>]) -> Txn {
        let when = writes.iter().map(|write| Compare::mod_revision(write.key(), write.found_revision()));
        let when = when.chain(self.guards.iter().cloned()).collect();
        let then = writes.iter().filter(|write| (self.is_write)(write)).map(self.operation).collect();
        Txn { when, then, or_else: Vec::new() }
    }

    fn count(&mut self, written: &[Difference<'_>]) {
        written.iter().filter(|write| (self.is_write)(write)).for_each(|write| self.counts.add(write));
        self.progress.add(written.len());
    }
}

/// Converts an error that occurred after these writes. If any key was written, the result says how
/// many.
pub fn interrupted(counts: Counts, error: Error) -> CopyError {
    match counts.total() {
        0 => error.into(),
        keys => CopyError::Partial { done: format!("the command wrote {}", counted(keys, "key")), error },
    }
}
