//! Computes which moments the files in a target can restore.
//!
//! A [`Span`] is a period that a full backup and its archive files cover, and a [`Gap`] is a period
//! that no files cover. The status and `raftkv inspect` compute both from the same [`Listing`] that
//! a restore uses, so they agree with the restore.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::file_run::FileRun;
use crate::{Damage, FileKind, FileName, Listing, RestorePoint};

/// The replicated [`StatusRecord`](crate::StatusRecord) is in the log and in every snapshot, so it
/// has at most this many gaps.
const GAPS_MAX: usize = 16;

// These two sentences are part of the stored record, so they must not change.
const FILES_MISSING: &str = "the backup files for this period are missing";
const MERGED: &str = "several gaps were merged; `raftkv inspect` lists each one";

/// A period in which every moment can be restored, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    pub from: RestorePoint,
    pub to: RestorePoint,
}

impl Span {
    /// Returns what is left of this span without the `gaps`, which are in order.
    pub(crate) fn without(self, gaps: &[Gap]) -> Vec<Span> {
        let mut spans = Vec::new();
        let mut from = self.from;
        for gap in gaps {
            match gap.after {
                Some(to) if from <= to => spans.push(Span { from, to }),
                Some(_) => {}
                // The gap's start is unknown, so no earlier moment counts as restorable.
                None => spans.clear(),
            }
            let Some(until) = gap.until else { return spans };
            from = until;
        }
        spans.push(Span { from, to: self.to.max(from) });
        spans
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "restorable from {} to {}", self.from, self.to)
    }
}

/// Moments that cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last restorable moment before the gap, or `None` if none is known.
    pub after: Option<RestorePoint>,
    /// The full backup that has ended the gap, or `None` while the gap is open.
    pub until: Option<RestorePoint>,
    pub reason: GapReason,
}

/// Why there is a gap. The status record stores it as the sentence that operators read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum GapReason {
    /// Files are missing, and the cause is unknown.
    FilesMissing,
    /// The gap stands for several others.
    Merged,
    /// Any other cause.
    Other(String),
}

impl fmt::Display for GapReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            GapReason::FilesMissing => FILES_MISSING,
            GapReason::Merged => MERGED,
            GapReason::Other(why) => why,
        })
    }
}

impl From<String> for GapReason {
    fn from(stored: String) -> Self {
        match stored.as_str() {
            FILES_MISSING => GapReason::FilesMissing,
            MERGED => GapReason::Merged,
            _ => GapReason::Other(stored),
        }
    }
}

impl From<GapReason> for String {
    fn from(reason: GapReason) -> Self {
        reason.to_string()
    }
}

impl Gap {
    pub fn is_open(&self) -> bool {
        self.until.is_none()
    }

    pub(crate) fn contains(&self, other: &Gap) -> bool {
        let ends_no_earlier = match (self.until, other.until) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own_end), Some(other_end)) => own_end >= other_end,
        };
        self.after <= other.after && ends_no_earlier
    }

    /// Copies the reason from `known`, an earlier report of this gap, if the current reason says
    /// only that files are missing.
    pub(crate) fn inherit_reason(&mut self, known: &Gap) {
        if self.reason == GapReason::FilesMissing && known.until == self.until && known.reason != GapReason::Merged {
            self.reason.clone_from(&known.reason);
        }
    }

    /// Merges the gaps with the least time between them, until at most `GAPS_MAX` are left. An open
    /// gap stays as it is.
    pub(crate) fn limit(gaps: &mut Vec<Gap>) {
        let millis = |point: Option<RestorePoint>| point.map_or(0, |point| point.time.0);
        let distance = |nth: &usize| millis(gaps[*nth].after).saturating_sub(millis(gaps[nth - 1].until));
        // Select the gaps that are merged into their predecessors.
        let mut merged = Vec::from_iter((1..gaps.len()).filter(|nth| !gaps[*nth].is_open()));
        merged.sort_by_key(distance);
        merged.truncate(gaps.len().saturating_sub(GAPS_MAX));
        merged.sort_unstable();

        for nth in merged.into_iter().rev() {
            let Gap { after, until, .. } = gaps.remove(nth);
            gaps[nth - 1] = Gap { after: gaps[nth - 1].after.min(after), until, reason: GapReason::Merged };
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = &self.reason;
        match (self.after, self.until) {
            (Some(after), Some(until)) => write!(f, "gap between {after} and {until}: {reason}"),
            (Some(after), None) => write!(f, "gap after {after}: {reason}"),
            (None, Some(until)) => write!(f, "gap before {until}: {reason}"),
            (None, None) => write!(f, "gap up to now: {reason}"),
        }
    }
}

/// A damaged file, or the first of several consecutive ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedFiles {
    pub name: String,
    pub damage: Damage,
    pub files: u64,
}

impl DamagedFiles {
    /// Describes an element of [`Listing::damaged`].
    pub fn of(run: &FileRun) -> Self {
        let damage = run.last.damage().expect("the run is damaged");
        DamagedFiles { name: run.first.to_string(), damage, files: run.files }
    }
}

impl fmt::Display for DamagedFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.damage)?;
        if self.files > 1 { write!(f, " (the first of {} such files in a row)", self.files) } else { Ok(()) }
    }
}

/// What the scheduled backups in a listing can restore. All lists go from old to new.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    pub spans: Vec<Span>,
    pub gaps: Vec<Gap>,
    /// A damaged file need not cause a gap. For example, an earlier backup and the archive can
    /// stand in for a damaged backup.
    pub damaged: Vec<DamagedFiles>,
}

impl Coverage {
    /// Returns the coverage from the backup `oldest` on. Without one, all files count.
    pub(crate) fn of(listing: &Listing, oldest: Option<FileName>) -> Coverage {
        let backups = listing.retained_backups(oldest);
        let mut coverage = Coverage { spans: find_spans(listing, &backups), ..Coverage::default() };
        coverage.add_gaps(listing, &backups, oldest);
        for run in &listing.damaged {
            // Manual backups never expire.
            if run.first.kind == FileKind::Manual || run.first.is_retained(oldest) {
                coverage.damaged.push(DamagedFiles::of(run));
            }
        }
        coverage
    }

    /// Adds the gaps before, between and after the spans of the retained `backups`.
    fn add_gaps(&mut self, listing: &Listing, backups: &[FileName], oldest: Option<FileName>) {
        // Collect the oldest retained backup and the unusable files. Each proves that its moment
        // should be restorable, so there is a gap if no usable backup precedes the file.
        let mut expected = Vec::from_iter(oldest);
        for run in listing.unusable() {
            if run.first.kind != FileKind::Manual && run.first.is_retained(oldest) {
                expected.push(run.first);
            }
        }

        let (Some(first), Some(last)) = (backups.first(), backups.last()) else {
            if !expected.is_empty() {
                self.gaps.push(gap_between(listing, None, None));
            }
            return;
        };
        if expected.iter().any(|name| name.precedes(first)) {
            self.gaps.push(gap_between(listing, None, Some(self.spans[0].from)));
        }
        for pair in self.spans.windows(2) {
            self.gaps.push(gap_between(listing, Some(pair[0].to), Some(pair[1].from)));
        }
        if listing.next_unusable(*last).is_some_and(|run| run.first.kind != FileKind::Manual) {
            self.open_gap(listing);
        }
    }

    /// Adds a gap after the last span, unless the last gap is already open.
    pub(crate) fn open_gap(&mut self, listing: &Listing) {
        if !self.gaps.last().is_some_and(Gap::is_open) {
            self.gaps.push(gap_between(listing, self.spans.last().map(|span| span.to), None));
        }
    }
}

/// Returns the span that each backup covers with its archive files. Spans are merged where the
/// archive leads from one backup to the next.
fn find_spans(listing: &Listing, backups: &[FileName]) -> Vec<Span> {
    let archived = listing.archived_hashes(backups);
    let mut spans: Vec<Span> = Vec::new();
    let mut previous: Option<FileName> = None;
    for &backup in backups {
        let span = Span { from: RestorePoint::end_of(backup), to: listing.end(&backup).point() };
        // Either an archive file ends at this backup, or nothing has changed since the previous
        // backup.
        let is_linked = archived.contains(&backup.hash()) || previous.is_some_and(|old| old.hash() == backup.hash());
        match spans.last_mut() {
            Some(last) if is_linked && span.from.revision <= last.to.revision => last.to = last.to.max(span.to),
            Some(_) | None => spans.push(span),
        }
        previous = Some(backup);
    }
    spans
}

/// Returns the gap between two moments. If the gap contains damaged files, its reason names the
/// first one.
fn gap_between(listing: &Listing, after: Option<RestorePoint>, until: Option<RestorePoint>) -> Gap {
    let point_of = |name: FileName| Some(RestorePoint::end_of(name));
    let next = listing.damaged.partition_point(|run| point_of(run.first) <= after);
    if let Some(run) = listing.damaged.get(next)
        && let Some(damage) = run.last.damage()
        && (until.is_none() || point_of(run.first) <= until)
    {
        return Gap { after, until, reason: GapReason::Other(format!("{} {damage}", run.first)) };
    }
    Gap { after, until, reason: GapReason::FilesMissing }
}
