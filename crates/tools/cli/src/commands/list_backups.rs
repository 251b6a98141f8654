//! `raftkv list-backups`.

use std::ffi::OsString;

use bytesize::ByteSize;
use clap::Args;
use raftkv_backup::{Catalog, DamagedFiles, ListedFile, Location, Target, timelines};
use serde_json::json;

use super::{CommandError, Printer, Result};
use crate::client::{Local, block_on};
use crate::error::{warn, warn_in_lines};

const EXAMPLES: &str = "\
Each line shows a full backup: its timeline (the ID for --timeline), the time span that it can restore, its size and its
URL. The command reads only file names and sizes, so it needs no private key. `raftkv inspect` verifies the contents.

Examples:
  raftkv list-backups s3://backups/prod
  raftkv list-backups /var/backups/raftkv -o table";

const COLUMNS: &[&str] = &["timeline", "from", "to", "from_revision", "to_revision", "bytes", "encrypted"];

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
    let target = Target::open_for_command(location, warn).await?;
    let mut catalogs = timelines::find(&target, None).await?;
    for catalog in &mut catalogs {
        catalog.list_all().await?;
        print(&target, catalog, out)?;
        warn_of_problems(&target, catalog);
    }
    if catalogs.len() > 1 {
        out.flush()?;
        warn_in_lines(format_args!(
            "these backups are from several timelines (different, restored or cloned clusters):{}",
            timelines::describe(&catalogs)
        ));
    }
    if catalogs.iter().any(|catalog| !catalog.listing.backups.is_empty()) {
        Ok(())
    } else {
        Err(CommandError::File(format!("{location} has no usable backups; check the URL")))
    }
}

fn print(target: &Target, catalog: &Catalog<'_>, out: &mut Printer) -> Result<()> {
    let listing = &catalog.listing;
    let id = catalog.id();
    for ListedFile { name, size_bytes: bytes, .. } in &listing.backups {
        let end = listing.end(name);
        let url = target.url_of(*name);
        let span = format!("{} to {}\trevision {} to {}", name.time, end.time, name.revision, end.revision);
        let json = json!({
            "timeline": id,
            "from": name.time,
            "to": end.time,
            "from_revision": name.revision,
            "to_revision": end.revision,
            "bytes": bytes,
            "encrypted": name.is_encrypted,
            "url": url,
        });
        out.row(&json, COLUMNS, &format!("{id}\t{span}\t{}\t{url}", ByteSize(*bytes)))?;
    }
    Ok(())
}

fn warn_of_problems(target: &Target, Catalog { listing, suspect, .. }: &Catalog<'_>) {
    for orphan in listing.orphans() {
        warn(format_args!(
            "the backup file before {} is missing; `raftkv inspect` shows which time spans can still be restored",
            target.url_of(orphan.first)
        ));
    }
    for damaged in listing.damaged.iter().map(DamagedFiles::of) {
        warn(damaged);
    }
    for path in suspect {
        warn(format_args!("{} may be corrupt or truncated; run `raftkv inspect`", target.url(path)));
    }
}
