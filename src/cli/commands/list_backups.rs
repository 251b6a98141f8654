//! `raftkv list-backups`.

use std::ffi::OsString;

use bytesize::ByteSize;
use clap::Args;
use raftkv_backup::{ListedFile, Location, Target};
use serde_json::json;

use super::{CommandError, Printer, Result};
use crate::cli::client::{Local, block_on};
use crate::cli::error::warn;

const EXAMPLES: &str = "\
Each line has a backup's cluster, the first and the last moment that can be restored from it and the archive, its size
and its URL. Listing needs no key. It reads only the names of the files; `raftkv inspect` verifies their content.

Examples:
  raftkv list-backups s3://backups/prod
  raftkv list-backups /var/backups/raftkv -o table";

const COLUMNS: &[&str] = &["cluster_id", "from", "to", "from_revision", "to_revision", "bytes", "encrypted"];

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
    let target = Target::open(location).await?;
    let listing = target.list().await?;
    if listing.backups.is_empty() {
        return Err(CommandError::File(format!("{location} has no backups; check the URL")));
    }
    for ListedFile { name, size_bytes: bytes } in &listing.backups {
        let end = listing.end(name);
        let url = target.url_of(*name);
        let cluster_id = name.cluster_id.to_string();
        let span = format!("{} to {}\trevision {} to {}", name.time, end.time, name.revision, end.revision);
        let json = json!({
            "cluster_id": cluster_id,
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
    for orphan in listing.orphans() {
        warn(format_args!("the file before {} is missing", target.url_of(orphan)));
    }
    Ok(())
}
