//! Finds the timelines in a target, and describes them so that an operator can choose one.
//!
//! A timeline is the series of backups that one cluster writes. No rule can choose the right one
//! automatically: the latest timeline may come from a restore rehearsal, an empty cluster that
//! bootstrapped after all disks were lost, or an old VM snapshot that ran for a minute.

use super::catalog::Catalog;
use super::strays;
use crate::{ClusterTimeline, Error, FileName, RestorePoint, Target};

/// Returns the timelines that `wanted` includes, or all of them, sorted by their newest file's
/// time.
pub async fn find(target: &Target, wanted: Option<ClusterTimeline>) -> Result<Vec<Catalog<'_>>, Error> {
    let ids = match wanted {
        Some(id) => vec![id],
        None => target.clusters().await?.into_iter().map(ClusterTimeline::of_cluster).collect(),
    };
    let mut catalogs = Vec::new();
    for id in ids {
        catalogs.extend(Catalog::open_timelines(target, id).await?);
    }
    catalogs.sort_by_key(|catalog| newest_file(catalog).map(|name| name.time));
    Ok(catalogs)
}

/// Like [`find`], but fails with a list of the timelines unless there is exactly one.
pub async fn choose(target: &Target, wanted: Option<ClusterTimeline>) -> Result<Catalog<'_>, Error> {
    let url = target.url("");
    let mut catalogs = find(target, wanted).await?;
    match (catalogs.len(), wanted) {
        (1, _) => Ok(catalogs.remove(0)),
        (0, None) => Err(Error::NoBackups(url)),
        (0, Some(id)) => {
            let list = describe(&find(target, None).await?);
            Err(if list.is_empty() { Error::NoBackups(url) } else { Error::NoTimeline { url, id, list } })
        }
        (count, _) => Err(Error::SeveralTimelines { url, count, list: describe(&catalogs) }),
    }
}

/// Like [`choose`], but also fails for a copy that has left the archive behind, or that has a
/// newer copy inside.
pub(crate) async fn choose_to_read(
    target: &Target,
    wanted: Option<ClusterTimeline>,
    notify: fn(String),
) -> Result<Catalog<'_>, Error> {
    let mut catalog = choose(target, wanted).await?;
    if let Some(newest) = newest_file(&catalog) {
        strays::check(target, newest, notify).await?;
    }
    // The recent hours of an idle cluster have no archive file either.
    while catalog.listing.lacks_archive() {
        if catalog.is_complete() {
            return Err(Error::NoArchive(target.url("")));
        }
        catalog.extend().await?;
    }
    Ok(catalog)
}

/// Returns a paragraph for each timeline, each preceded by an empty line. This reads no backup, so
/// it needs no private key.
pub fn describe(catalogs: &[Catalog<'_>]) -> String {
    let mut text = String::new();
    for catalog in catalogs {
        text += &format!("\n\n  --timeline {}", catalog.id());
        for (label, value) in facts(catalog) {
            text += &format!("\n      {label:<12}{}", value.as_deref().unwrap_or("unknown"));
        }
    }
    text
}

fn facts(catalog: &Catalog<'_>) -> Vec<(&'static str, Option<String>)> {
    let machines = catalog.claim().map(|claim| claim.machines.join(", ")).filter(|machines| !machines.is_empty());
    let oldest = catalog.oldest_retained().or(catalog.listing.backup_names().next());
    let (Some(oldest), Some(newest)) = (oldest, newest_file(catalog)) else {
        return vec![("machines", machines), ("time span", Some("no usable full backup".to_owned()))];
    };
    vec![
        ("machines", machines),
        ("time span", Some(format!("{} to {}", oldest.time, catalog.listing.end(&newest).time))),
        ("keys", newest.keys.map(|keys| keys.to_string())),
        ("last write", Some(describe_write(catalog, newest))),
    ]
}

/// Returns the last file that a restore of the newest state reads.
fn newest_file(catalog: &Catalog<'_>) -> Option<FileName> {
    let base = catalog.listing.base(None)?;
    Some(catalog.listing.chain(&base).last().map_or(base, |run| run.last.name))
}

/// Says when the revision of the `newest` file was written.
fn describe_write(catalog: &Catalog<'_>, newest: FileName) -> String {
    let claimed = catalog.claim().and_then(|claim| claim.last_write);
    let archived = catalog.listing.archives.iter().map(|run| RestorePoint::end_of(run.last.name));
    match claimed.into_iter().chain(archived).find(|write| write.revision == newest.revision) {
        _ if newest.revision == 1 => "none".to_owned(),
        Some(write) => write.to_string(),
        None => format!("before {}", RestorePoint::end_of(newest)),
    }
}
