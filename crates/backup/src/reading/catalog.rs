//! Lists the backup files of a cluster, or of one of its timelines, only as far back as a command
//! needs.
//!
//! A backup target may hold millions of files, but most restores need only the last hours. So a
//! [`Catalog`] starts with the recent files, and the command extends the catalog backward until it
//! finds the files that it needs.
//!
//! A [timeline](crate::listing::timeline) is one branch of a cluster's history, as in PostgreSQL.
//! The cluster that writes a timeline keeps a *claim* ([`TimelineClaim`]) in the target. The claim
//! says where the timeline's oldest and newest files are.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt};
use raftkv_log::ClusterId;
use raftkv_store::moment::Time;

use crate::files::file::{Damage, FileCondition, ListedFile};
use crate::listing::scan::TargetScan;
use crate::listing::timeline::{Timeline, TimelineClaim, Timelines};
use crate::{ClusterTimeline, Coverage, Error, FileName, Listing, RestorePoint, Span, Target, TimelineId};

/// The first listing starts this long before the newest file. Each further one goes back
/// [`GROWTH`] times as far.
const FIRST_RANGE_MILLIS: u64 = 2 * 3_600_000;
const GROWTH: u64 = 8;

/// The recent files of one cluster.
pub struct Catalog<'a> {
    pub(crate) scan: TargetScan<'a>,
    pub listing: Listing,
    /// The listed files that are marked as damaged. A marker may be stale, so only reading the file
    /// can confirm the damage.
    pub suspect: BTreeSet<String>,
    timelines: Timelines,
    /// `None` lists the files of all timelines.
    selection: Option<Timeline>,
    /// How far the next extension goes back.
    step_millis: u64,
    /// The damage that the command has found by reading files, by path.
    found_damage: BTreeMap<String, Damage>,
}

impl<'a> Catalog<'a> {
    /// Lists a cluster's files, at least from its newest backup on.
    pub async fn open(target: &'a Target, cluster_id: ClusterId) -> Result<Self, Error> {
        let timelines = read_claims(target, cluster_id).await?;
        Catalog::list_recent(TargetScan::all(target, cluster_id), timelines, None).await
    }

    /// Returns a catalog for each timeline that `wanted` includes. Each catalog also lists the
    /// files that its timeline has inherited from its ancestors.
    pub(crate) async fn open_timelines(target: &'a Target, wanted: ClusterTimeline) -> Result<Vec<Self>, Error> {
        let all = Catalog::open(target, wanted.cluster_id).await?;
        let ids = match wanted.timeline {
            Some(id) => BTreeSet::from([id]),
            None => all.timeline_ids().await?,
        };
        let selection = |id: TimelineId| match all.timelines.get(id) {
            Some(claim) => Some(claim.timeline.clone()),
            None => Some(Timeline { id, ..Timeline::default() }),
        };

        let mut catalogs = Vec::new();
        if let [&id] = Vec::from_iter(&ids)[..]
            && all.timelines.claims.len() <= 1
            && all.listing.names().all(|name| name.timeline == id)
        {
            // The usual case needs no second listing.
            catalogs.push(Catalog { selection: selection(id), ..all });
        } else {
            for id in ids {
                catalogs.push(Catalog::list_recent(all.scan, all.timelines.clone(), selection(id)).await?);
            }
        }
        catalogs.retain(Catalog::exists);
        Ok(catalogs)
    }

    /// Returns the timelines that may have files.
    async fn timeline_ids(&self) -> Result<BTreeSet<TimelineId>, Error> {
        let mut ids = BTreeSet::from_iter(self.listing.names().map(|name| name.timeline));
        for TimelineClaim { timeline, is_deleted, newest_since, .. } in &self.timelines.claims {
            // If the file with the claims was lost, a timeline appears only as an ancestor in the
            // claims of the timelines that branched from it.
            let ancestors = timeline.ancestors.iter().map(|ancestor| ancestor.id);
            ids.extend(ancestors.filter(|id| self.timelines.get(*id).is_none()));
            if *is_deleted {
                // The files of a deleted timeline may still exist, in a replica of the target or in
                // a bucket whose deletions were undone. To find them, it is enough to list the
                // first two hours that have files, starting at `newest_since`.
                let files = TargetScan { since: *newest_since, ..self.scan }.hours().take(2).try_concat().await?;
                ids.extend(files.iter().map(|file| file.name.timeline));
            } else {
                ids.insert(timeline.id);
            }
        }
        Ok(ids)
    }

    /// Whether the timeline has files. For a deleted timeline, the files that other timelines have
    /// inherited do not count.
    fn exists(&self) -> bool {
        let id = self.timeline().id;
        let mut descendants = Vec::from_iter(&self.timelines.claims);
        descendants.retain(|claim| !claim.is_deleted);
        let is_own = |name: &FileName| {
            name.timeline == id && !descendants.iter().any(|descendant| descendant.timeline.inherits(name))
        };
        self.listing.names().any(|name| !self.timelines.is_deleted(id) || is_own(&name))
    }

    pub fn id(&self) -> ClusterTimeline {
        ClusterTimeline {
            cluster_id: self.scan.cluster_id,
            timeline: self.selection.as_ref().map(|timeline| timeline.id),
        }
    }

    pub(crate) fn timeline(&self) -> &Timeline {
        self.selection.as_ref().expect("the catalog is that of one timeline")
    }

    /// Returns the claim of the selected timeline, or else the most recent one.
    pub(crate) fn claim(&self) -> Option<&TimelineClaim> {
        match &self.selection {
            Some(timeline) => self.timelines.get(timeline.id),
            None => self.timelines.claims.iter().max_by_key(|claim| claim.renewed),
        }
    }

    async fn list_recent(
        scan: TargetScan<'a>,
        timelines: Timelines,
        selection: Option<Timeline>,
    ) -> Result<Self, Error> {
        let mut catalog = Catalog {
            scan,
            listing: Listing::default(),
            suspect: BTreeSet::new(),
            timelines,
            selection,
            step_millis: FIRST_RANGE_MILLIS,
            found_damage: BTreeMap::new(),
        };
        // Without a claim, only a full listing finds the newest file.
        catalog.scan.since = catalog.claim().map_or(Time(0), |claim| claim.newest_since);
        loop {
            catalog.extend().await?;
            if catalog.is_complete() || catalog.listing.scheduled_backups().next().is_some() {
                return Ok(catalog);
            }
        }
    }

    /// Whether the listing goes back to the oldest file.
    pub(crate) fn is_complete(&self) -> bool {
        self.scan.since == Time(0)
    }

    /// Lists older files, too.
    ///
    /// The recent hours are listed again, because the listing groups consecutive archive files into
    /// runs, and where a run ends depends on the files before it. Each range is [`GROWTH`] times as
    /// long as the last, so the repeated part is small.
    pub(crate) async fn extend(&mut self) -> Result<(), Error> {
        self.scan.since = Time(self.scan.since.0.saturating_sub(self.step_millis));
        self.step_millis = self.step_millis.saturating_mul(GROWTH);
        self.list().await
    }

    /// Lists all files, as they are now.
    pub async fn list_all(&mut self) -> Result<(), Error> {
        self.scan.since = Time(0);
        self.list().await?;
        // The leader may have deleted old files during the listing. It updates its claim before
        // each deletion, so read the claims again.
        self.timelines = read_claims(self.scan.target, self.scan.cluster_id).await?;
        Ok(())
    }

    /// Makes the next listings show a file as damaged.
    pub(crate) fn add_damage(&mut self, name: FileName, damage: Damage) {
        self.found_damage.insert(name.to_string(), damage);
    }

    pub(crate) async fn list(&mut self) -> Result<(), Error> {
        let mut suspect = BTreeSet::new();
        let select = |file: ListedFile| {
            let viewed = self.view(file)?;
            if file.damage().is_some() && viewed.damage().is_none() {
                suspect.insert(file.name.to_string());
            }
            Some(viewed)
        };
        self.listing = self.scan.list(select).await?;
        self.suspect = suspect;
        Ok(())
    }

    /// Returns a file as this catalog lists it, or `None` if it is from another timeline.
    pub(crate) fn view(&self, file: ListedFile) -> Option<ListedFile> {
        // Ignore damage that only a marker reports, because commands verify each file they read.
        let mut file = file.without_hints();
        if !self.found_damage.is_empty()
            && let Some(damage) = self.found_damage.get(&file.name.to_string())
        {
            file.condition = FileCondition::Damaged(*damage);
        }
        self.selection.as_ref().is_none_or(|timeline| timeline.includes(&file.name)).then_some(file)
    }

    /// Returns what the retained files can restore. The listing must be complete.
    pub(crate) fn coverage(&self) -> Coverage {
        Coverage::of(&self.listing, self.oldest_retained())
    }

    /// Returns the spans that the expired files can still restore. Their deletion may be half done,
    /// so gaps among them do not count as damage.
    pub(crate) fn expired_spans(&self) -> Vec<Span> {
        let Some(oldest) = self.oldest_retained().map(RestorePoint::end_of) else { return Vec::new() };
        let spans = Coverage::of(&self.listing, None).spans.into_iter().filter(|span| span.from < oldest);
        spans.map(|span| Span { to: span.to.min(oldest), ..span }).collect()
    }

    /// Returns the oldest backup that the retention keeps. Every moment since that backup should be
    /// restorable. Returns `None` if no file counts as expired.
    pub(crate) fn oldest_retained(&self) -> Option<FileName> {
        let claim = self.claim()?;
        // A cluster's first claim names no backup yet.
        claim.oldest_backup().or(self.listing.scheduled_backups().next())
    }
}

/// Treats unreadable claims as missing. A command then lists all files.
async fn read_claims(target: &Target, cluster_id: ClusterId) -> Result<Timelines, Error> {
    match Timelines::read(target, cluster_id).await {
        Err(error) if error.is_refusal() => Ok(Timelines::default()),
        other => other,
    }
}
