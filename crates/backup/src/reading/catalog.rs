//! Chooses a cluster and a timeline in a target, and lists as few of its files as a command needs.
//!
//! A target may hold millions of files, but most restores need only the last hours. So a
//! [`Catalog`] starts with the recent files, and the command extends it backward until it finds
//! what it needs.
//!
//! A [timeline](crate::listing::timeline) is one history of a cluster. Its writer keeps a [`Claim`]
//! in the target, which says where the timeline's oldest and newest files are.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use raftkv_log::ClusterId;
use raftkv_store::moment::Time;

use crate::files::file::{Condition, Damage, ListedFile};
use crate::listing::scan::Scan;
use crate::listing::timeline::{Claim, Timeline, Timelines};
use crate::{Coverage, Error, Kind, Listing, Name, Target, TimelineId};

/// The first listing starts this long before the newest file. Each further one goes back
/// [`GROWTH`] times as far.
const FIRST_RANGE_MILLIS: u64 = 2 * 3_600_000;
const GROWTH: u64 = 8;

/// The recent files of one cluster.
pub struct Catalog<'a> {
    pub(crate) scan: Scan<'a>,
    pub listing: Listing,
    timelines: Timelines,
    selection: Selection,
    /// How far the next extension goes back.
    step_millis: u64,
    /// The damage that the command has found by reading files, by path.
    found: BTreeMap<String, Damage>,
}

/// The files that a catalog lists.
enum Selection {
    All,
    Timeline {
        timeline: Timeline,
        /// Whether manual backups are listed, too. Their names have no timeline, so they count only
        /// if the cluster has a single timeline.
        lists_manual_backups: bool,
    },
}

/// The timeline that a command uses, and those that it does not.
pub(crate) struct Choice {
    pub timeline: TimelineId,
    /// A line for each timeline that has ended before the chosen one began.
    pub abandoned: String,
}

impl<'a> Catalog<'a> {
    /// Lists a cluster's files, at least from its newest backup on.
    pub async fn open(target: &'a Target, cluster_id: ClusterId) -> Result<Self, Error> {
        let timelines = read_claims(target, cluster_id).await?;
        Catalog::list_recent(Scan::all(target, cluster_id), timelines, Selection::All).await
    }

    /// Opens the `wanted` cluster, or the only one.
    ///
    /// Fails if there are backups of several clusters, whatever the moment. The latest cluster may
    /// be a rehearsal, or an empty one that bootstrapped after all disks were lost.
    pub(crate) async fn choose_cluster(target: &'a Target, wanted: Option<ClusterId>) -> Result<Self, Error> {
        let cluster_ids = match wanted {
            Some(cluster_id) => vec![cluster_id],
            None => target.clusters().await?,
        };
        let mut catalogs = Vec::new();
        for cluster_id in cluster_ids {
            catalogs.push(Catalog::open(target, cluster_id).await?);
        }
        catalogs.retain(|catalog| catalog.listing.names().next().is_some());
        if catalogs.len() <= 1 {
            return catalogs.pop().ok_or_else(|| Error::NoBackups { url: target.url(""), cluster_id: wanted });
        }
        catalogs.sort_by_key(|catalog| catalog.listing.base(None).map(|backup| backup.time));
        let flags =
            catalogs.iter().map(|catalog| catalog.describe(format!("--cluster-id {}", catalog.scan.cluster_id)));
        Err(Error::SeveralClusters { url: target.url(""), clusters: catalogs.len(), flags: flags.collect() })
    }

    /// Returns the `wanted` timeline, or else the newest. Without `wanted`, it fails if two
    /// timelines were written at the same time.
    pub(crate) async fn choose_timeline(&self, wanted: Option<TimelineId>) -> Result<Choice, Error> {
        let mut ids = self.timeline_ids();
        ids.extend(wanted);
        if ids.len() <= 1 {
            return Ok(Choice { timeline: ids.pop_first().unwrap_or_default(), abandoned: String::new() });
        }

        // The operator may have deleted the files of a timeline, so keep only the timelines that
        // still have some. Each gets a line of text for the messages below.
        let mut lines = BTreeMap::new();
        for id in ids {
            let catalog = self.select(id).await?;
            if catalog.listing.names().any(|name| name.is_scheduled_on(id)) {
                lines.insert(id, catalog.describe(format!("--timeline {id}")));
            }
        }
        let url = self.scan.target.url("");
        if let Some(timeline) = wanted {
            if !lines.contains_key(&timeline) {
                return Err(Error::NoTimeline { url, timeline, flags: lines.into_values().collect() });
            }
            return Ok(Choice { timeline, abandoned: String::new() });
        }
        let Some(timeline) = self.newest_of(&Vec::from_iter(lines.keys().copied())) else {
            return Err(Error::SeveralTimelines { url, timelines: lines.len(), flags: lines.into_values().collect() });
        };
        lines.remove(&timeline);
        Ok(Choice { timeline, abandoned: lines.into_values().collect() })
    }

    fn timeline_ids(&self) -> BTreeSet<TimelineId> {
        let listed = self.listing.names().filter(|name| name.kind != Kind::Manual).map(|name| name.timeline);
        listed.chain(self.timelines.claims.iter().map(|claim| claim.timeline.id)).collect()
    }

    /// Returns the last of some timelines, if their claims prove that each ended before the next
    /// began.
    fn newest_of(&self, ids: &[TimelineId]) -> Option<TimelineId> {
        if ids.len() <= 1 {
            return Some(ids.first().copied().unwrap_or_default());
        }
        let mut claims: Vec<&Claim> = ids.iter().map(|id| self.timelines.get(*id)).collect::<Option<_>>()?;
        claims.sort_by_key(|claim| claim.timeline.began);
        let has_overlap = claims.windows(2).any(|pair| pair[0].overlaps(pair[1]));
        if has_overlap { None } else { Some(claims.last()?.timeline.id) }
    }

    /// Returns the catalog of one timeline, with the past that it shares with others.
    pub async fn select(&self, id: TimelineId) -> Result<Self, Error> {
        Catalog::list_recent(self.scan, self.timelines.clone(), self.selection_of(id)).await
    }

    /// Whether all claims and all listed files of the schedule belong to this timeline.
    pub(crate) fn has_only(&self, id: TimelineId) -> bool {
        let mut ids = self.timeline_ids();
        ids.extend(self.listing.unfinished.iter().map(|segment| segment.first.timeline));
        ids == BTreeSet::from([id])
    }

    /// Like [`Catalog::select`] for a catalog that [has only](Catalog::has_only) this timeline, and
    /// so needs no new listing. Later extensions leave out the files of other timelines.
    pub(crate) fn select_only(self, id: TimelineId) -> Self {
        let selection = self.selection_of(id);
        Catalog { selection, ..self }
    }

    fn selection_of(&self, id: TimelineId) -> Selection {
        let timeline = match self.timelines.get(id) {
            Some(claim) => claim.timeline.clone(),
            None => Timeline { id, ..Timeline::default() },
        };
        Selection::Timeline { timeline, lists_manual_backups: self.timeline_ids().len() <= 1 }
    }

    /// Returns the newest manual backup that a selection from this catalog leaves out.
    pub(crate) fn manual_backup_outside(&self, selected: &Self) -> Option<Name> {
        let manual = self.listing.names().filter(|name| name.kind == Kind::Manual);
        manual.filter(|name| !selected.selection.includes(name)).max_by_key(|name| name.time)
    }

    async fn list_recent(scan: Scan<'a>, timelines: Timelines, selection: Selection) -> Result<Self, Error> {
        let claim = selection.claim(&timelines);
        // Without a claim, only a full listing finds the newest file.
        let scan = Scan { since: claim.map_or(Time(0), |claim| claim.newest_since), ..scan };
        let mut catalog = Catalog {
            scan,
            listing: Listing::default(),
            timelines,
            selection,
            step_millis: FIRST_RANGE_MILLIS,
            found: BTreeMap::new(),
        };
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
    /// It lists the recent hours again, because where a segment (a run of consecutive archive
    /// files) ends depends on the files before it. Each range is [`GROWTH`] times as long as the
    /// last, so the repeated part is small.
    pub(crate) async fn extend(&mut self) -> Result<(), Error> {
        self.scan.since = Time(self.scan.since.0.saturating_sub(self.step_millis));
        self.step_millis = self.step_millis.saturating_mul(GROWTH);
        self.list().await
    }

    /// Lists all files, as they are now.
    pub async fn list_all(&mut self) -> Result<(), Error> {
        self.scan.since = Time(0);
        self.list().await?;
        // The leader may have deleted old files meanwhile. It updates its claim before it does.
        self.timelines = read_claims(self.scan.target, self.scan.cluster_id).await?;
        Ok(())
    }

    /// Makes the next listings show a file as damaged.
    pub(crate) fn add_damage(&mut self, name: Name, damage: Damage) {
        self.found.insert(name.to_string(), damage);
    }

    pub(crate) async fn list(&mut self) -> Result<(), Error> {
        self.listing = self.scan.list(|file| self.view(file)).await?;
        Ok(())
    }

    /// Returns a file as this catalog lists it, or `None` if it is from another timeline.
    pub(crate) fn view(&self, file: ListedFile) -> Option<ListedFile> {
        // Commands verify what they read.
        let mut file = file.without_hints();
        if !self.found.is_empty()
            && let Some(damage) = self.found.get(&file.name.to_string())
        {
            file.condition = Condition::Damaged(*damage);
        }
        self.selection.includes(&file.name).then_some(file)
    }

    /// Returns what the retained files can restore. The listing must be complete.
    pub(crate) fn coverage(&self) -> Coverage {
        Coverage::of(&self.listing, self.oldest_retained())
    }

    /// Returns the backup from which all moments should be restorable, or `None` if all files
    /// count.
    pub(crate) fn oldest_retained(&self) -> Option<Name> {
        let claim = self.selection.claim(&self.timelines)?;
        // A cluster's first claim names no backup yet.
        claim.oldest_backup().or(self.listing.scheduled_backups().next())
    }

    /// Returns a line with the `flag` that selects this catalog, and with its last moment.
    fn describe(&self, flag: String) -> String {
        let Some(base) = self.listing.base(None) else { return format!("\n  {flag}   no usable full backup") };
        let end = self.listing.end(&base);
        let size = ByteSize(self.listing.backup(base).size_bytes);
        format!("\n  {flag}   {}, {size}, revision {}", end.time, end.revision)
    }
}

impl Selection {
    fn includes(&self, name: &Name) -> bool {
        match self {
            Selection::All => true,
            Selection::Timeline { lists_manual_backups, .. } if name.kind == Kind::Manual => *lists_manual_backups,
            Selection::Timeline { timeline, .. } => timeline.includes(name),
        }
    }

    /// Returns the claim of the newest selected timeline.
    fn claim<'t>(&self, timelines: &'t Timelines) -> Option<&'t Claim> {
        match self {
            Selection::All => timelines.claims.iter().max_by_key(|claim| claim.renewed),
            Selection::Timeline { timeline, .. } => timelines.get(timeline.id),
        }
    }
}

/// Treats unreadable claims as missing. A command then lists all files, and requires `--timeline`
/// if it finds several timelines.
async fn read_claims(target: &Target, cluster_id: ClusterId) -> Result<Timelines, Error> {
    match Timelines::read(target, cluster_id).await {
        Err(error) if error.is_refusal() => Ok(Timelines::default()),
        other => other,
    }
}
