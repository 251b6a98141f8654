//! Keeps this cluster the only writer of its [timeline](crate::listing::timeline), and notices the
//! writers of other timelines.
//!
//! A clone of this cluster, or this cluster before a rollback, may write to the same target. So the
//! leader replicates a new [`WriterToken`], and writes it to the target in a *claim*. If it later
//! finds a token there that this cluster has not issued, another cluster has taken over.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use raftkv_log::ClusterId;
use tokio::time::Instant;
use tracing::warn;

use super::archive::{INTERVAL, upload_lane};
use super::lane::Lane;
use crate::listing::timeline::{Timelines, WriterToken};
use crate::writing::schedule::jobs::{Job, Observation};
use crate::writing::status::{OtherTimeline, StatusRecord};
use crate::{ClusterTimeline, FileName, TimelineId};

/// A leader that archives changes replaces its token this often, because a clone of a running
/// machine has the current token, too.
const TOKEN_LIFETIME: Duration = Duration::from_secs(600);

/// Another timeline counts as live for this long after its claim has changed. Two live writers
/// renew their claims in turn, every 5 s.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// The previous writer of a timeline notices a new token within this time, if it still runs.
pub const TAKEOVER_DELAY: Duration = Duration::from_secs(12);

pub struct Claims {
    pub lane: Lane,
    token: Option<IssuedToken>,
    /// When the last [`Job::Claim`] began, and the oldest backup that it has announced.
    pub began: Instant,
    pub announced_oldest: Option<FileName>,
    /// Until then, the writer from before this term may count on all files of the timeline.
    pub settles_at: Option<Instant>,
    /// The timelines that the next claim marks as deleted.
    pub emptied: BTreeSet<TimelineId>,
    /// The claims at the last read.
    seen: Option<Timelines>,
    /// When the claim of each other timeline last changed.
    changed_at: BTreeMap<TimelineId, Instant>,
}

#[derive(Clone, Copy)]
struct IssuedToken {
    token: WriterToken,
    time: Instant,
    /// The end of the journal at that time.
    offset: u64,
}

impl Claims {
    pub fn new(record: &StatusRecord, now: Instant) -> Self {
        let live = record.other_timelines.iter().filter(|other| other.is_live);
        Claims {
            lane: upload_lane(),
            token: None,
            began: now,
            announced_oldest: None,
            settles_at: None,
            emptied: BTreeSet::new(),
            seen: None,
            changed_at: live.filter_map(|other| Some((other.id.timeline?, now))).collect(),
        }
    }

    /// Returns the next job toward a current claim, if other work waits for one or the last one is
    /// old. Without renewals, a cluster would seem dead to a clone and to `raftkv delete-backups`.
    pub fn start(
        &mut self,
        is_awaited: bool,
        record: &StatusRecord,
        committed: &StatusRecord,
        now: &Observation,
    ) -> Option<Job> {
        if !self.lane.is_free(now.instant) || (!is_awaited && now.instant < self.began + INTERVAL) {
            return None;
        }
        let is_current = |issued: &IssuedToken| {
            now.instant < issued.time + TOKEN_LIFETIME || issued.offset == now.journal.end.offset
        };
        let job = match self.token.filter(is_current) {
            None => Job::Compare { record: record.clone() },
            // The next leader would take a token that is not in the log for a clone's.
            Some(_) if committed.tokens != record.tokens => return None,
            Some(IssuedToken { token, .. }) => {
                self.began = now.instant;
                self.announced_oldest = committed.oldest_backup();
                Job::Claim { record: committed.clone(), token, emptied: mem::take(&mut self.emptied) }
            }
        };
        self.lane.is_running = true;
        Some(job)
    }

    pub fn issue_token(&mut self, record: &mut StatusRecord, nonce: u32, now: &Observation) {
        let token = record.tokens.issue(nonce);
        self.token = Some(IssuedToken { token, time: now.instant, offset: now.journal.end.offset });
    }

    /// Records the other timelines, and which of them are still written.
    pub fn observe(&mut self, timelines: &Timelines, cluster_id: ClusterId, record: &mut StatusRecord, now: Instant) {
        // A claim that exists at the first read is from a previous writer.
        if self.seen.is_none() && timelines.get(record.timeline.id).is_some() {
            self.settles_at = Some(now + TAKEOVER_DELAY);
        }

        let mut others = Vec::new();
        for claim in &timelines.claims {
            let id = claim.timeline.id;
            if id == record.timeline.id || claim.is_deleted {
                continue;
            }
            if self.seen.as_ref().is_some_and(|seen| seen.get(id) != Some(claim)) {
                self.changed_at.insert(id, now);
            }
            let is_live = self.changed_at.get(&id).is_some_and(|time| now < *time + SILENCE_MAX);
            let other = OtherTimeline { id: ClusterTimeline::new(cluster_id, id), is_live };
            if is_live && !record.other_timelines.contains(&other) {
                warn!("{other}");
            }
            others.push(other);
        }
        record.set_other_timelines(others);
        self.seen = Some(timelines.clone());
    }
}
