//! `raftkv list-backups`.
//!
//! It groups the backups by cluster and by *timeline*. A timeline is one history of a cluster: a
//! clone or a rollback starts another.

use std::collections::BTreeSet;
use std::ffi::OsString;

use bytesize::ByteSize;
use clap::Args;
use raftkv_backup::{DamagedFiles, ListedFile, Listing, Location, Retries, Scan, Target, TimelineId};
use serde_json::json;

use super::{CommandError, Printer, Result};
use crate::client::{Local, block_on};
use crate::error::warn;

const EXAMPLES: &str = "\
Each line has a backup's cluster, the first and the last moment that can be restored from it and the archive, its size
and its URL. Listing needs no key. It reads only the names and sizes of the files; `raftkv inspect` verifies their content.

Examples:
  raftkv list-backups s3://backups/prod
  raftkv list-backups /var/backups/raftkv -o table";

const COLUMNS: &[&str] =
    &["cluster_id", "timeline", "from", "to", "from_revision", "to_revision", "bytes", "encrypted"];

/// List backups with the time spans that they cover
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct ListBackups {
    /// A directory or s3://BUCKET/PREFIX
    url: OsString,

    #[command(flatten)]
    local: Local,
}

impl ListBackups {
    pub fn run(self) -> Result<()> {
        let location = Location::parse(&self.url).map_err(CommandError::Usage)?;
        self.local.run(|out| block_on(list(&location, out)))
    }
}

async fn list(location: &Location, out: &mut Printer) -> Result<()> {
    let target = Target::open(location, Retries::Long(warn)).await?;
    let mut has_backups = false;
    for cluster_id in target.clusters().await? {
        let scan = Scan::all(&target, cluster_id);
        // As a filter, `Some` keeps every file.
        let all = scan.list(Some).await?;
        let timelines = BTreeSet::from_iter(all.backups.iter().map(|backup| backup.name.timeline));
        has_backups |= !timelines.is_empty();
        if timelines.len() == 1 {
            print(&target, &all, out)?;
        } else {
            for &id in &timelines {
                let listing = scan.list(|file| (file.name.timeline == id).then_some(file)).await?;
                print(&target, &listing, out)?;
            }
        }
        warn_of_problems(&target, &all, &timelines);
    }
    if has_backups {
        Ok(())
    } else {
        Err(CommandError::File(format!("{location} has no usable backups; check the URL")))
    }
}

fn print(target: &Target, listing: &Listing, out: &mut Printer) -> Result<()> {
    for ListedFile { name, size_bytes: bytes, .. } in &listing.backups {
        let end = listing.end(name);
        let url = target.url_of(*name);
        let cluster_id = name.cluster_id.to_string();
        let span = format!("{} to {}\trevision {} to {}", name.time, end.time, name.revision, end.revision);
        let json = json!({
            "cluster_id": cluster_id,
            "timeline": name.timeline,
            "from": name.time,
            "to": end.time,
            "from_revision": name.revision,
            "to_revision": end.revision,
            "bytes": bytes,
            "encrypted": name.is_encrypted,
            "url": url,
        });
        out.row(&json, COLUMNS, &format!("{cluster_id}\t{span}\t{}\t{url}", ByteSize(*bytes)))?;
    }
    Ok(())
}

fn warn_of_problems(target: &Target, listing: &Listing, timelines: &BTreeSet<TimelineId>) {
    for orphan in listing.orphans() {
        warn(format_args!("the file before {} is missing", target.url_of(orphan.first)));
    }
    for damaged in listing.damaged.iter().map(DamagedFiles::of) {
        warn(damaged);
    }
    if timelines.len() > 1 {
        let ids = Vec::from_iter(timelines.iter().map(ToString::to_string)).join(", ");
        warn(format_args!("these backups are from several histories, listed in the order of their timelines: {ids}"));
    }
}
