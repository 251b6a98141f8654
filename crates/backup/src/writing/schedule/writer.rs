//! Makes sure that this cluster is the only writer of its [timeline](crate::listing::timeline), and
//! notices the writers of other timelines.
//!
//! A clone of this cluster, or this cluster before a rollback, may write to the same target. So the
//! leader replicates a new [`WriterToken`], and writes it to the target in a [`TimelineClaim`].
//! Before each upload, it reads the claims again. If its timeline has a token that this cluster has
//! not issued, another cluster has taken over, and the leader *diverges*: it continues on a new
//! timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftkv_store::backup::JournalChange;
use raftkv_store::moment::Time;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::warn;
use xxhash_rust::xxh3::xxh3_64;

use super::leader::Leader;
use crate::files::name::Hash;
use crate::listing::timeline::{TimelineClaim, Timelines, WriterToken};
use crate::writing::status::OtherTimeline;
use crate::{ClusterTimeline, Error, RestorePoint, Target, TargetScan, TimelineId};

/// A leader that archives changes replaces its token this often, because a clone of a running
/// machine has the current token, too.
const TOKEN_LIFETIME: Duration = Duration::from_secs(600);

/// Another timeline counts as live for this long after its claim has changed. Two live writers
/// renew their claims in turn, every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The previous writer of a timeline notices a new token within this time, if it still runs.
pub const TAKEOVER_DELAY: Duration = Duration::from_secs(12);

const DIVERGED: &str = "the cluster was rolled back or cloned, so its data has diverged from the existing backups";

pub struct TimelineWriter<'a> {
    leader: &'a Leader<'a>,
    state: Mutex<WriterState>,
}

#[derive(Default)]
struct WriterState {
    compared: Option<LastComparison>,
    /// The current token, once it is replicated.
    token: Option<WriterToken>,
    /// The claims at the last read.
    seen: Option<Timelines>,
    /// When the claim of each other timeline last changed.
    claim_changed_at: BTreeMap<TimelineId, Instant>,
    /// The timelines whose claims the next write marks as deleted.
    deleted: BTreeSet<TimelineId>,
    /// Until then, the writer from before this term may not have noticed the takeover.
    settles_at: Option<Instant>,
}

/// When the leader last compared the files in the target with its journal.
#[derive(Clone, Copy)]
struct LastComparison {
    time: Instant,
    /// The end of the journal at that time.
    offset: u64,
}

impl<'a> TimelineWriter<'a> {
    pub fn new(leader: &'a Leader<'a>) -> Self {
        let others = leader.record.lock().other_timelines.clone();
        let live = others.iter().filter(|other| other.is_live).filter_map(|other| other.id.timeline);
        let claim_changed_at = live.map(|id| (id, Instant::now())).collect();
        TimelineWriter { leader, state: Mutex::new(WriterState { claim_changed_at, ..WriterState::default() }) }
    }

    /// Reads the claims, and moves to a new timeline if another cluster has continued this one. It
    /// writes nothing to the target.
    pub async fn examine(&self, target: &Target) -> Result<Timelines, Error> {
        self.examine_locked(&mut *self.state.lock().await, target).await
    }

    /// Like [`TimelineWriter::examine`], and updates this cluster's claim. This precedes each
    /// upload.
    pub async fn claim(&self, target: &Target) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        let stored = self.examine_locked(&mut state, target).await?;
        let token = state.token.expect("the examination has issued a token");
        let source = &self.leader.scheduler.source;
        let machines = source.machines().await.map_err(|error| self.leader.backup_error(error))?;
        let record = self.leader.record.lock().clone();
        let mut claim = TimelineClaim {
            token,
            renewed: stored.next_sequence() - 1,
            oldest: record.oldest_backup().map(|name| name.to_string()),
            newest_since: self.leader.scheduler.newest_since(&record),
            machines,
            // Keep the stored value for now. A new write alone does not require a new claim,
            // because the archive already shows that write.
            last_write: stored.get(record.timeline.id).and_then(|claim| claim.last_write),
            is_deleted: false,
            timeline: record.timeline,
        };
        // Nothing needs to be written if this claim is unchanged, and is the most recent of all.
        // One comparison checks both, because `renewed` above is the highest stored sequence
        // number.
        if stored.get(claim.timeline.id) == Some(&claim) && state.deleted.is_empty() {
            return Ok(());
        }

        claim.renewed = stored.next_sequence();
        let end = source.journal().end;
        claim.last_write = Some(RestorePoint { revision: end.revision, time: Time(end.revision_millis) });
        let mut timelines = stored;
        for other in &mut timelines.claims {
            other.is_deleted |= state.deleted.contains(&other.timeline.id);
        }
        timelines.set(claim);
        timelines.write(target, self.leader.cluster_id).await?;
        state.deleted.clear();
        self.observe(&mut state, &timelines);
        Ok(())
    }

    /// Returns the time until which a previous writer may still count on all files of the timeline.
    pub async fn settles_at(&self) -> Option<Instant> {
        self.state.lock().await.settles_at
    }

    /// Marks the claims of timelines that no longer have files as deleted.
    pub async fn forget(&self, deleted: BTreeSet<TimelineId>) {
        self.state.lock().await.deleted = deleted;
    }

    async fn examine_locked(&self, state: &mut WriterState, target: &Target) -> Result<Timelines, Error> {
        let leader = self.leader;
        let timelines = Timelines::read(target, leader.cluster_id).await?;
        let id = leader.timeline_id();
        let is_taken = timelines.is_taken(id, &leader.record.lock().tokens);
        let offset = leader.scheduler.source.journal().end.offset;
        // A comparison and a new token are due at the start of the term, and when the token is old
        // and the store has changed since.
        let is_due = state.compared.is_none_or(|last| last.time.elapsed() >= TOKEN_LIFETIME && last.offset != offset);
        if is_taken || is_due {
            if is_taken || self.is_archive_ahead(target).await? {
                // A deposed leader would mistake its successor for a clone.
                leader.confirm().await?;
                self.diverge();
            }
            state.compared = Some(LastComparison { time: Instant::now(), offset });
            state.token = None;
        }

        if state.token.is_none() {
            let token = leader.record.lock().tokens.issue(self.nonce());
            leader.replicate(JournalChange::None).await?;
            leader.confirm().await?;
            state.token = Some(token);
        }

        // A claim that exists at this term's first read is from a previous writer.
        if state.seen.is_none() && timelines.get(leader.timeline_id()).is_some() {
            state.settles_at = Some(Instant::now() + TAKEOVER_DELAY);
        }
        self.observe(state, &timelines);
        Ok(timelines)
    }

    /// Whether the timeline has changes that this cluster lacks. The token check misses that case
    /// if the token has not changed since the cluster was copied.
    async fn is_archive_ahead(&self, target: &Target) -> Result<bool, Error> {
        let leader = self.leader;
        let source = &leader.scheduler.source;
        let start = source.journal().start;
        let head = leader.head();
        let scan = TargetScan { since: Time(start.unix_millis), ..leader.scan(target) };
        let listing =
            scan.list_split(&[Hash::of(start)], |file| file.name.is_scheduled_on(head.id).then_some(file)).await?;
        // After this read barrier, this member has applied every change that any member of its
        // cluster can have uploaded.
        leader.confirm().await?;
        Ok(listing.is_ahead_of(Hash::of(source.journal().start), source.revision(), head.backup_index))
    }

    /// Leaves the timeline to the other writer. A full backup then starts the new one.
    fn diverge(&self) {
        let leader = self.leader;
        let head = leader.head();
        // The ID 0 belongs to the first timeline.
        let id = TimelineId(self.nonce().max(1));
        let [old, new] = [head.id, id].map(|timeline| ClusterTimeline::new(leader.cluster_id, timeline));
        warn!(%old, %new, "{DIVERGED}: the backups continue as a new timeline");
        let timeline = leader.record.lock().timeline.branch(head, id);
        leader.record.lock().timeline = timeline;
        leader.record.lock().has_diverged = true;
        leader.open_gap(DIVERGED);
    }

    /// Returns a number that differs between two copies of a cluster. It is not random, so that the
    /// simulation can repeat a run.
    fn nonce(&self) -> u32 {
        let source = &self.leader.scheduler.source;
        let seed = [source.now().0, source.clock_millis(), source.member().0, source.journal().end.log_hash];
        xxh3_64(seed.map(u64::to_le_bytes).as_flattened()) as u32
    }

    /// Records the other timelines, and which of them are still written.
    fn observe(&self, state: &mut WriterState, timelines: &Timelines) {
        let mut record = self.leader.record.lock();
        let mut others = Vec::new();
        for claim in
            timelines.claims.iter().filter(|claim| claim.timeline.id != record.timeline.id && !claim.is_deleted)
        {
            let id = claim.timeline.id;
            if state.seen.as_ref().is_some_and(|seen| seen.get(id) != Some(claim)) {
                state.claim_changed_at.insert(id, Instant::now());
            }
            let is_live = state.claim_changed_at.get(&id).is_some_and(|time| time.elapsed() < SILENCE_MAX);
            let other = OtherTimeline { id: ClusterTimeline::new(self.leader.cluster_id, id), is_live };
            if is_live && !record.other_timelines.contains(&other) {
                warn!("{other}");
            }
            others.push(other);
        }
        record.set_other_timelines(others);
        state.seen = Some(timelines.clone());
    }
}
