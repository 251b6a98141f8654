//! Leases and the keys that they keep alive.
//!
//! A client cannot renew its lease while the cluster has no leader. So each unplanned election
//! extends the existing leases by a grace period. The store adds the grace period to a lease
//! lazily, once the lease's deadline has passed. An election therefore does not have to update
//! every lease.
//!
//! A key with a TTL has a *single-key lease*, which other keys cannot share and elections do not
//! extend. If the client has named an *absolute deadline*, that lease expires by Unix time, which
//! counts outages too.
//!
//! A lease is *open* while the leader renews it in memory. An open lease has no deadline in the
//! replicated state, and cannot expire until it is *closed*. It is closed by a command from the
//! leader, or by the first entry of the next term.

use std::num::NonZeroU64;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::map::deadlines::{Deadlines, prefixed, split};
use super::map::key::Key;
use super::map::relocation::{Defragment, Relocate};
use super::map::tree::{Count, Countable, Seek, SubtreeSummary, Tree};
use crate::clocks::{StoreInstant, StoreTime, UnixInstant};

/// Memory for a lease, and for each of its keys besides the name.
pub(super) const LEASE_BYTES: u64 = 128;
pub(super) const ATTACHED_KEY_BYTES: u64 = 48;

/// The maximum time that elections add to a lease between two renewals. With this limit, a lease
/// whose owner is gone expires even if elections never stop.
const GRACE_MILLIS_MAX: u32 = 15_000;

/// A time to live that keys share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The time that each renewal grants.
    pub ttl_millis: u64,
    /// Whether this is a single-key lease: the TTL of one key, which ends with the next write of
    /// that key.
    pub is_of_key: bool,
    /// When the lease expires unless it is renewed. For an open lease, this only reflects the
    /// renewal that has opened it.
    pub deadline: StoreInstant,
    /// The term of the last renewal. Only elections of later terms extend the lease. A single-key
    /// lease has `u64::MAX`, so that no election extends it.
    pub term: u64,
    /// The grace period that `deadline` already includes.
    pub grace_millis: u32,
    /// The absolute deadline, which takes the place of `deadline`. The journal stores it separately.
    #[serde(skip)]
    pub(super) unix_millis: Option<NonZeroU64>,
}

impl Lease {
    /// Returns a lease that an entry of this term grants or renews at the time `now`.
    pub fn renewable(ttl_millis: u64, now: StoreInstant, term: u64) -> Self {
        Lease { is_of_key: false, term, ..Lease::of_key(ttl_millis, now) }
    }

    /// Returns the time to live of a key that is written at the time `now`. No election extends it.
    pub fn of_key(ttl_millis: u64, now: StoreInstant) -> Self {
        let deadline = now.after(ttl_millis);
        Lease { ttl_millis, is_of_key: true, deadline, term: u64::MAX, grace_millis: 0, unix_millis: None }
    }

    /// Returns this lease with an absolute deadline.
    pub(super) fn until(self, deadline: UnixInstant) -> Self {
        Lease { unix_millis: NonZeroU64::new(deadline.0), ..self }
    }

    /// Returns the absolute deadline, if the lease has one.
    pub fn absolute_deadline(self) -> Option<UnixInstant> {
        self.unix_millis.map(|millis| UnixInstant(millis.get()))
    }

    /// Returns the deadline as seen at `now`, without pending grace.
    pub fn deadline_at(self, now: StoreTime) -> StoreInstant {
        self.absolute_deadline().map_or(self.deadline, |deadline| now.clock_at(deadline))
    }

    fn has_passed(self, now: StoreTime) -> bool {
        self.absolute_deadline().map_or(self.deadline < now.clock, |deadline| deadline < now.unix())
    }
}

/// What the store knows about the end of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Expiry {
    /// The lease expires at this time, unless it is renewed.
    At { deadline: StoreInstant },
    /// The lease expires at this Unix time.
    Absolute { deadline: UnixInstant },
    /// The lease is open, so only the leader knows its deadline.
    Open { ttl_millis: u64 },
}

impl Expiry {
    /// Returns the deadline as seen at `now`. An open lease has its full TTL.
    pub fn deadline(self, now: StoreTime) -> StoreInstant {
        match self {
            Expiry::At { deadline } => deadline,
            Expiry::Absolute { deadline } => now.clock_at(deadline),
            Expiry::Open { ttl_millis } => now.clock.after(ttl_millis),
        }
    }

    /// Returns the time from `now` to the deadline.
    pub fn left_millis(self, now: StoreTime) -> u64 {
        self.deadline(now).millis_since(now.clock)
    }
}

/// The tree counts the leases that clients have granted.
impl Countable for Lease {
    fn is_counted(&self) -> bool {
        !self.is_of_key
    }
}

/// An unplanned election, which extends the leases that were last renewed in an earlier term.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct UnplannedElection {
    pub term: u64,
    pub grace_millis: u32,
}

/// All leases, with their keys, owners and deadlines.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Leases {
    /// By ID, in big-endian order.
    leases: Tree<Lease, Count>,
    /// The keys of all leases, each prefixed with its lease ID.
    keys: Tree<()>,
    /// The users that have granted leases, by ID.
    owners: Tree<Arc<str>>,
    /// The number of leases of each of those users.
    counts: Tree<u32>,
    /// The length of the names in `keys` and `owners`.
    name_bytes: u64,
    /// The deadlines of the leases that are neither open nor absolute.
    deadlines: Deadlines,
    absolute_deadlines: Deadlines<UnixInstant>,
    /// The *opening* of each open lease, by ID: the index of the entry that has opened it.
    openings: Tree<u64>,
    /// The IDs of the open leases, each prefixed with its opening.
    opening_order: Tree<()>,
    /// Increases with each generated ID.
    pub(crate) generated_ids: u64,
    /// The last unplanned elections, oldest first.
    pub(super) elections: Vec<UnplannedElection>,
}

impl Leases {
    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns whether there is no lease.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Returns the approximate memory usage.
    pub fn size_bytes(&self) -> u64 {
        self.leases.len() as u64 * LEASE_BYTES
            + (self.keys.len() + self.owners.len()) as u64 * ATTACHED_KEY_BYTES
            + self.name_bytes
    }

    /// Returns a lease, if it exists.
    pub fn get(&self, id: u64) -> Option<Lease> {
        self.leases.get(&id.to_be_bytes()).copied()
    }

    /// Returns all leases in the order of their IDs.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Lease)> {
        self.iter_from(0)
    }

    /// Like [`Leases::iter`], without the first `position` leases.
    pub fn iter_from(&self, position: usize) -> impl Iterator<Item = (u64, Lease)> {
        self.leases.iter_from(position).map(|(id, lease)| (id_of(id), *lease))
    }

    /// Returns the leases that clients have granted, without visiting those of single keys.
    pub fn granted(&self) -> impl Iterator<Item = (u64, Lease)> {
        self.leases.seek_where(Seek::From(&[]), |Count(granted)| granted > 0).map(|(id, lease)| (id_of(id), *lease))
    }

    /// Returns when a lease expires, including the grace that its deadline does not include yet.
    pub fn expiry(&self, id: u64) -> Option<Expiry> {
        let lease = self.get(id)?;
        if self.opening(id).is_some() {
            return Some(Expiry::Open { ttl_millis: lease.ttl_millis });
        }
        if let Some(deadline) = lease.absolute_deadline() {
            return Some(Expiry::Absolute { deadline });
        }
        let deadline = lease.deadline.after(self.pending_grace_millis(lease).into());
        Some(Expiry::At { deadline })
    }

    /// Like [`Leases::expiry`], but returns `None` for an open lease or an absolute deadline.
    pub fn deadline(&self, id: u64) -> Option<StoreInstant> {
        if let Expiry::At { deadline } = self.expiry(id)? { Some(deadline) } else { None }
    }

    /// Returns whether a lease's deadline has passed. The lease must then get its pending grace
    /// period, or expire if it has none.
    pub fn is_due(&self, id: u64, now: StoreTime) -> bool {
        self.get(id).is_some_and(|lease| lease.has_passed(now)) && self.opening(id).is_none()
    }

    /// Returns the index of the entry that has opened a lease, if the lease is open.
    pub fn opening(&self, id: u64) -> Option<u64> {
        self.openings.get(&id.to_be_bytes()).copied()
    }

    /// Returns the number of open leases.
    pub fn open_count(&self) -> usize {
        self.openings.len()
    }

    /// Returns the ID and the opening of each open lease that an entry after `index` has opened.
    pub fn opened_after(&self, index: u64) -> impl Iterator<Item = (u64, u64)> {
        let later = self.opening_order.range(&(index + 1).to_be_bytes()).map(|(key, ())| split(key));
        later.map(|(opening, id)| (id_of(id), opening))
    }

    /// Opens a lease in the entry at `index`, unless it is a single-key lease.
    pub(crate) fn open(&mut self, id: u64, index: u64) {
        let lease = self.get(id).expect("the caller has found it");
        if !lease.is_of_key {
            self.unschedule(id, lease);
            self.openings.insert(Key::from(&id.to_be_bytes()[..]), index);
            self.opening_order.insert(prefixed(index, &id.to_be_bytes()), ());
        }
    }

    /// Closes a lease and sets its deadline. Does nothing unless the lease is still open, and was
    /// last opened by the entry at the index `opening`.
    pub(crate) fn close(&mut self, id: u64, opening: u64, deadline: StoreInstant) {
        if let Some(lease) = self.get(id)
            && self.opening(id) == Some(opening)
        {
            self.replace(id, Lease { deadline, ..lease });
        }
    }

    /// Closes all open leases, because their deadlines were lost with the previous leader's memory.
    /// Each lease gets a full TTL from the time `start`. The new deadline is recorded as already
    /// including `grace_millis`.
    pub(crate) fn close_all(&mut self, start: StoreInstant, grace_millis: u32) {
        while let Some((id, _)) = self.openings.nth(0) {
            let id = id_of(id);
            let lease = self.get(id).expect("an open lease exists");
            self.replace(id, Lease { deadline: start.after(lease.ttl_millis), grace_millis, ..lease });
        }
    }

    /// Adds a lease to the deadlines of its clock.
    fn schedule(&mut self, id: u64, lease: Lease) {
        match lease.absolute_deadline() {
            Some(deadline) => self.absolute_deadlines.add(&id.to_be_bytes(), deadline),
            None => self.deadlines.add(&id.to_be_bytes(), lease.deadline),
        }
    }

    /// Removes a lease from the open leases if it is open, and otherwise from the deadlines.
    fn unschedule(&mut self, id: u64, lease: Lease) {
        let id = id.to_be_bytes();
        if let Some(deadline) = lease.absolute_deadline() {
            return self.absolute_deadlines.remove(&id, deadline);
        }
        match self.openings.remove(&id) {
            Some(opening) => self.opening_order.remove(&prefixed(opening, &id)).expect("both have the open leases"),
            None => self.deadlines.remove(&id, lease.deadline),
        }
    }

    fn pending_grace_millis(&self, lease: Lease) -> u32 {
        let since_renewal = self.elections.iter().filter(|election| election.term > lease.term);
        total_grace_millis(since_renewal).saturating_sub(lease.grace_millis)
    }

    /// Records the grace period of the election that began `term`.
    pub(crate) fn on_election(&mut self, term: u64, grace_millis: u32) {
        self.elections.push(UnplannedElection { term, grace_millis });
        // The oldest election no longer matters once the later ones add up to the maximum.
        while total_grace_millis(self.elections.iter().skip(1)) == GRACE_MILLIS_MAX {
            self.elections.remove(0);
        }
    }

    /// Postpones the deadline of a lease by its pending grace period. Returns false if no grace
    /// period is pending.
    pub(crate) fn apply_grace(&mut self, id: u64) -> bool {
        let lease = self.get(id).expect("the caller has found it");
        let more = self.pending_grace_millis(lease);
        if more == 0 {
            return false;
        }
        let deadline = lease.deadline.after(more.into());
        self.replace(id, Lease { deadline, grace_millis: lease.grace_millis + more, ..lease });
        true
    }

    /// Prepares the leases for a new cluster, whose terms start over.
    pub(crate) fn begin_new_cluster(&mut self) {
        self.elections.clear();
        for (id, lease) in self.clone().granted() {
            self.replace(id, Lease { term: 0, grace_millis: 0, ..lease });
        }
    }

    /// Returns the keys of a lease.
    pub fn keys(&self, id: u64) -> impl Iterator<Item = &[u8]> {
        self.keys_from(id, &[])
    }

    /// Returns the keys of a lease that are not before `start`.
    pub fn keys_from<'l>(&'l self, id: u64, start: &[u8]) -> impl Iterator<Item = &'l [u8]> + use<'l> {
        let keys = self.keys.range(&prefixed(id, start)).map(|(key, ())| key.split_at(8));
        keys.take_while(move |(prefix, _)| id_of(prefix) == id).map(|(_, key)| key)
    }

    /// Returns an unused lease ID.
    ///
    /// The ID is a hash and not a counter. Clients may choose small IDs themselves, which would
    /// collide with single-key leases that they cannot list. The ID has 53 bits, because many JSON
    /// parsers cannot represent larger integers.
    ///
    /// The time seeds the hash, so a restored cluster does not repeat an ID that a client of the
    /// old cluster still holds. A client could invert the hash, so its input must reveal nothing
    /// about keys.
    pub(crate) fn choose_id(&mut self, unix_millis: u64) -> u64 {
        loop {
            self.generated_ids += 1;
            let id = xxh3_64_with_seed(&self.generated_ids.to_le_bytes(), unix_millis) >> (u64::BITS - 53);
            if id != 0 && self.get(id).is_none() {
                return id;
            }
        }
    }

    /// Adds a lease with a new ID.
    pub(crate) fn add(&mut self, id: u64, lease: Lease) {
        self.leases.insert(Key::from(&id.to_be_bytes()[..]), lease);
        self.schedule(id, lease);
    }

    /// Returns the user that has granted a lease, if authentication was on.
    pub fn owner(&self, id: u64) -> Option<&str> {
        self.owners.get(&id.to_be_bytes()).map(|owner| &**owner)
    }

    /// Returns the number of leases that a user owns.
    pub fn count_of(&self, user: &str) -> u32 {
        self.counts.get(user.as_bytes()).copied().unwrap_or(0)
    }

    /// Records the user that has granted a new lease, unless the name is empty.
    pub(crate) fn set_owner(&mut self, id: u64, user: &str) {
        if !user.is_empty() {
            self.owners.insert(Key::from(&id.to_be_bytes()[..]), user.into());
            let count = self.counts.remove(user.as_bytes()).unwrap_or(0);
            self.counts.insert(user.as_bytes().into(), count + 1);
            self.name_bytes += user.len() as u64;
        }
    }

    /// Restarts a lease's countdown in an entry of this term. Returns its time to live.
    pub(crate) fn renew(&mut self, id: u64, now: StoreInstant, term: u64) -> Option<u64> {
        let Lease { ttl_millis, is_of_key, .. } = self.get(id)?;
        let renewed = if is_of_key { Lease::of_key(ttl_millis, now) } else { Lease::renewable(ttl_millis, now, term) };
        self.replace(id, renewed);
        Some(ttl_millis)
    }

    /// Replaces an existing lease. If the lease was open, this closes it.
    pub(crate) fn replace(&mut self, id: u64, lease: Lease) {
        let old = std::mem::replace(self.leases.get_mut(&id.to_be_bytes()).expect("the caller has found it"), lease);
        self.unschedule(id, old);
        self.schedule(id, lease);
    }

    /// Removes a lease without keys.
    pub(crate) fn remove(&mut self, id: u64) {
        assert!(self.keys(id).next().is_none(), "lease {id} has keys");
        self.remove_found(id, self.get(id).expect("the lease exists"));
    }

    fn remove_found(&mut self, id: u64, lease: Lease) {
        self.leases.remove_existing(&id.to_be_bytes(), Count::of(&lease));
        if let Some(owner) = self.owners.remove(&id.to_be_bytes()) {
            self.name_bytes -= owner.len() as u64;
            // A user's count is removed with the last lease, and decremented otherwise.
            if let Some(count @ 2..) = self.counts.remove(owner.as_bytes()) {
                self.counts.insert(owner.as_bytes().into(), count - 1);
            }
        }
        self.unschedule(id, lease);
    }

    pub(crate) fn attach(&mut self, id: u64, key: &[u8]) {
        self.keys.insert(prefixed(id, key), ());
        self.name_bytes += key.len() as u64;
    }

    /// Detaches a key from its lease, and removes a single-key lease.
    pub(crate) fn detach(&mut self, id: u64, key: &[u8]) {
        self.keys.remove_existing(&prefixed(id, key), ());
        self.name_bytes -= key.len() as u64;
        if let Some(lease) = self.get(id).filter(|lease| lease.is_of_key) {
            self.remove_found(id, lease);
        }
    }

    /// Returns whether any lease is overdue.
    pub fn has_overdue(&self, now: StoreTime) -> bool {
        self.deadlines.has_overdue(now.clock) || self.absolute_deadlines.has_overdue(now.unix())
    }

    /// Returns the earliest overdue lease. Absolute deadlines come first.
    pub fn first_overdue(&self, now: StoreTime) -> Option<u64> {
        let absolute = self.absolute_deadlines.first_overdue(now.unix());
        absolute.or_else(|| self.deadlines.first_overdue(now.clock)).map(|id| id_of(&id))
    }

    /// Returns the ID of each overdue lease, followed by its keys. The number of items estimates
    /// the work of expiring those leases.
    pub fn overdue(&self, now: StoreTime) -> impl Iterator<Item = &[u8]> {
        let ids = self.absolute_deadlines.overdue(now.unix()).chain(self.deadlines.overdue(now.clock));
        ids.flat_map(|id| std::iter::once(id).chain(self.keys(id_of(id))))
    }

    /// Returns the trees that grow with the number of leases.
    pub(super) fn trees(&mut self) -> [&mut dyn Defragment; 7] {
        [
            &mut self.leases,
            &mut self.keys,
            &mut self.owners,
            &mut self.openings,
            self.deadlines.tree(),
            self.absolute_deadlines.tree(),
            &mut self.opening_order,
        ]
    }

    pub(crate) fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    /// Returns the deadlines in Unix time, in order.
    pub fn absolute_deadlines(&self) -> &Deadlines<UnixInstant> {
        &self.absolute_deadlines
    }
}

/// Returns the sum of the grace periods, up to [`GRACE_MILLIS_MAX`].
fn total_grace_millis<'e>(elections: impl Iterator<Item = &'e UnplannedElection>) -> u32 {
    let total = elections.map(|election| election.grace_millis).fold(0, u32::saturating_add);
    total.min(GRACE_MILLIS_MAX)
}

fn id_of(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().expect("an ID has eight bytes"))
}

impl Relocate for Lease {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_counted_until_its_leases_end() {
        let mut leases = Leases::default();
        for id in 1..=3 {
            leases.add(id, Lease::renewable(5, StoreInstant(0), 1));
            leases.set_owner(id, "app");
        }
        for left in [2, 1, 0] {
            leases.remove(left + 1);
            assert_eq!(u64::from(leases.count_of("app")), left);
            assert_eq!(leases.size_bytes(), left * (LEASE_BYTES + ATTACHED_KEY_BYTES + 3));
        }
    }

    #[test]
    fn grace_is_limited_and_restarts_in_new_cluster() {
        let mut leases = Leases::default();
        leases.add(7, Lease::renewable(100, StoreInstant(0), 1));
        leases.attach(7, b"key");
        for (term, deadline) in (1..).zip([100, 6100, 12_100, 15_100, 15_100]) {
            leases.on_election(term, 6000);
            assert_eq!(leases.deadline(7), Some(StoreInstant(deadline)));
            leases.apply_grace(7);
            let times = [deadline, deadline + 1].map(|now| StoreTime { clock: StoreInstant(now), unix_millis: 0 });
            assert_eq!(times.map(|now| leases.overdue(now).count()), [0, 2]);
        }
        leases.begin_new_cluster();
        leases.on_election(1, 6000);
        assert_eq!(leases.deadline(7), Some(StoreInstant(21_100)));
    }

    #[test]
    fn chosen_id_skips_an_existing_lease() {
        let mut leases = Leases::default();
        let taken = leases.clone().choose_id(0);
        leases.add(taken, Lease::renewable(5, StoreInstant(0), 1));
        assert_ne!(leases.choose_id(0), taken);
    }
}
