//! The jobs that read and write the [claims](crate::listing::timeline) in the target.

use std::collections::BTreeSet;

use raftkv_store::moment::Time;

use super::jobs::{Event, Ownership};
use super::leader::Leader;
use crate::files::name::Hash;
use crate::listing::timeline::{TimelineClaim, Timelines, WriterToken};
use crate::writing::status::StatusRecord;
use crate::{Error, ListedFile, RestorePoint, Target, TargetScan, TimelineId};

const FAILED: &str = "cannot check the backups or add to them";

/// Finds out whether another cluster has continued the timeline. It writes nothing.
pub async fn compare(leader: &Leader<'_>, record: StatusRecord) -> Event {
    let compared = async {
        let target = leader.scheduler.target().await?;
        let timelines = Timelines::read(target, leader.cluster_id).await?;
        if record.is_taken(&timelines) || is_archive_ahead(leader, target, &record).await? {
            return lost(leader, timelines).await;
        }
        Ok((Ownership::Available, timelines))
    };
    Event::Claimed(leader.report(FAILED, compared.await))
}

/// Updates this cluster's claim, unless another cluster has taken over the timeline.
pub async fn claim(
    leader: &Leader<'_>,
    record: StatusRecord,
    token: WriterToken,
    emptied: BTreeSet<TimelineId>,
) -> Event {
    let claimed = async {
        let target = leader.scheduler.target().await?;
        let mut timelines = Timelines::read(target, leader.cluster_id).await?;
        let mut ownership = Ownership::Held;
        if !record.is_taken(&timelines)
            && let Some(renewed) = renew(leader, &timelines, &record, token, &emptied).await?
        {
            let written = renewed.write(target, leader.cluster_id).await;
            if let Err(failure) = leader.report("cannot write to the backup storage", written) {
                ownership = Ownership::Unwritten(failure);
            }
            // A write can take long, and a deletion must not rely on older claims.
            timelines = Timelines::read(target, leader.cluster_id).await?;
        }
        if record.is_taken(&timelines) { lost(leader, timelines).await } else { Ok((ownership, timelines)) }
    };
    Event::Claimed(leader.report(FAILED, claimed.await))
}

async fn lost(leader: &Leader<'_>, timelines: Timelines) -> Result<(Ownership, Timelines), Error> {
    // A deposed leader would mistake its successor for a clone.
    leader.confirm().await?;
    Ok((Ownership::Lost, timelines))
}

/// Returns the claims to write, or `None` if the `stored` ones are up to date.
async fn renew(
    leader: &Leader<'_>,
    stored: &Timelines,
    record: &StatusRecord,
    token: WriterToken,
    emptied: &BTreeSet<TimelineId>,
) -> Result<Option<Timelines>, Error> {
    let source = &leader.scheduler.source;
    let mut claim = TimelineClaim {
        token,
        renewed: stored.next_sequence() - 1,
        oldest: record.oldest_backup().map(|name| name.to_string()),
        machines: source.machines().await.map_err(|error| leader.backup_error(error))?,
        newest_since: leader.scheduler.newest_since(record),
        // Keep the stored value for now. A new write alone does not require a new claim, because
        // the archive already shows that write.
        last_write: stored.get(record.timeline.id).and_then(|claim| claim.last_write),
        is_deleted: false,
        timeline: record.timeline.clone(),
    };
    // Nothing needs to be written if this claim is unchanged, and is the most recent of all. One
    // comparison checks both, because `renewed` above is the highest stored sequence number.
    if stored.get(claim.timeline.id) == Some(&claim) && emptied.is_empty() {
        return Ok(None);
    }

    claim.renewed = stored.next_sequence();
    let end = source.journal().end;
    claim.last_write = Some(RestorePoint { revision: end.revision, time: Time(end.revision_millis) });
    let mut timelines = stored.clone();
    for other in &mut timelines.claims {
        other.is_deleted |= emptied.contains(&other.timeline.id);
    }
    timelines.set(claim);
    Ok(Some(timelines))
}

/// Whether the timeline has changes that this cluster lacks. The token check misses that case if
/// the token has not changed since the cluster was copied.
async fn is_archive_ahead(leader: &Leader<'_>, target: &Target, record: &StatusRecord) -> Result<bool, Error> {
    let source = &leader.scheduler.source;
    let journal = source.journal();
    let head = record.head(journal);
    let scan = TargetScan { since: Time(journal.start.unix_millis), ..leader.scan(target) };
    let own = |file: ListedFile| file.name.is_scheduled_on(head.id).then_some(file);
    let listing = scan.list_split(&[Hash::of(journal.start)], own).await?;
    // After this read barrier, this member has applied every change that any member of its cluster
    // can have uploaded.
    leader.confirm().await?;
    Ok(listing.is_ahead_of(Hash::of(source.journal().start), source.revision(), head.backup_index))
}
