//! Finds the histories in a target, and describes them so that an operator can choose one.
//!
//! No rule can make that choice. The latest history may be a rehearsal, an empty cluster that
//! bootstrapped after all disks were lost, or an old VM snapshot that ran for a minute.

use super::catalog::Catalog;
use crate::{Error, HistoryId, Name, RestorePoint, Target};

/// Returns the histories that `wanted` includes, or all of them. The one that ends last is last.
pub async fn find(target: &Target, wanted: Option<HistoryId>) -> Result<Vec<Catalog<'_>>, Error> {
    let ids = match wanted {
        Some(id) => vec![id],
        None => target.clusters().await?.into_iter().map(HistoryId::of_cluster).collect(),
    };
    let mut histories = Vec::new();
    for id in ids {
        histories.extend(Catalog::open_histories(target, id).await?);
    }
    histories.sort_by_key(|history| newest_file(history).map(|name| name.time));
    Ok(histories)
}

/// Like [`find`], but fails with a list of the histories unless there is exactly one.
pub async fn choose(target: &Target, wanted: Option<HistoryId>) -> Result<Catalog<'_>, Error> {
    let url = target.url("");
    let mut histories = find(target, wanted).await?;
    match (histories.len(), wanted) {
        (1, _) => Ok(histories.remove(0)),
        (0, None) => Err(Error::NoBackups(url)),
        (0, Some(id)) => {
            let list = describe(&find(target, None).await?);
            Err(if list.is_empty() { Error::NoBackups(url) } else { Error::NoHistory { url, id, list } })
        }
        (count, _) => Err(Error::SeveralHistories { url, count, list: describe(&histories) }),
    }
}

/// Returns a paragraph for each history, after an empty line. It reads no backup, and needs no key.
pub fn describe(histories: &[Catalog<'_>]) -> String {
    let mut text = String::new();
    for history in histories {
        text += &format!("\n\n  --history {}", history.id());
        for (label, value) in facts(history) {
            text += &format!("\n      {label:<12}{}", value.as_deref().unwrap_or("unknown"));
        }
    }
    text
}

fn facts(history: &Catalog<'_>) -> Vec<(&'static str, Option<String>)> {
    let machines = history.claim().map(|claim| claim.machines.join(", ")).filter(|machines| !machines.is_empty());
    let oldest = history.oldest_retained().or(history.listing.backup_names().next());
    let (Some(oldest), Some(newest)) = (oldest, newest_file(history)) else {
        return vec![("machines", machines), ("time span", Some("no usable full backup".to_owned()))];
    };
    vec![
        ("machines", machines),
        ("time span", Some(format!("{} to {}", oldest.time, history.listing.end(&newest).time))),
        ("keys", newest.keys.map(|keys| keys.to_string())),
        ("last write", Some(describe_write(history, newest))),
    ]
}

/// Returns the last file that a restore of the newest state reads.
fn newest_file(history: &Catalog<'_>) -> Option<Name> {
    let base = history.listing.base(None)?;
    Some(history.listing.chain(&base).last().map_or(base, |run| run.last.name))
}

/// Says when the revision of the `newest` file was written.
fn describe_write(history: &Catalog<'_>, newest: Name) -> String {
    let claimed = history.claim().and_then(|claim| claim.last_write);
    let archived = history.listing.archives.iter().map(|run| RestorePoint::end_of(run.last.name));
    match claimed.into_iter().chain(archived).find(|write| write.revision == newest.revision) {
        _ if newest.revision == 1 => "none".to_owned(),
        Some(write) => write.to_string(),
        None => format!("before {}", RestorePoint::end_of(newest)),
    }
}
