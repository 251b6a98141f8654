//! `raftkv backup`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use raftkv_client::{Backup as Incoming, Client};
use serde_json::json;

use super::client::{Failure, Request};
use super::printer::Printer;
use crate::offline::verify_backup;

const EXAMPLES: &str = "\
The file has every write that was acknowledged before the backup began, with leases. Writes go on meanwhile. An existing
file is replaced once the new one is complete and verified.

Examples:
  raftkv backup monday.raftkv
  raftkv backup - | ssh archive 'cat > monday.raftkv'
  raftkv restore monday.raftkv --data-dir /var/lib/raftkv";

/// Save a copy of the whole store in a file
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Backup {
    /// The file to write, or - for stdout
    file: PathBuf,
}

impl Request for Backup {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), Failure> {
        let mut backup = client.backup().await?;
        let progress = ProgressBar::new(backup.about_bytes.unwrap_or(0)).with_style(style());
        if self.file == Path::new("-") {
            receive(&mut backup, &progress, out.raw()).await?;
            return out.flush();
        }
        // A link stays, and the file that it leads to is replaced.
        let target = fs::canonicalize(&self.file).unwrap_or_else(|_| self.file.clone());
        if target.exists() && !target.is_file() {
            return Err(Failure::File(format!("{} is not a file; see - for stdout", self.file.display())));
        }
        // Another backup may be under way to the same file.
        let random = getrandom::u32().map_err(|error| Failure::File(format!("no random number: {error}")))?;
        let unfinished = Unfinished(target.with_added_extension(format!("{random:08x}.unfinished")));
        let failed = |error: io::Error| Failure::File(format!("write {}: {error}", unfinished.0.display()));
        // It has everything that the store has, so other users must not read it.
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&unfinished.0).map_err(failed)?;
        receive(&mut backup, &progress, &mut file).await?;
        file.sync_all().map_err(failed)?;
        let revision = verify_backup(&unfinished.0).map_err(|error| Failure::File(error.to_string()))?;
        let bytes = file.metadata().map_err(failed)?.len();
        fs::rename(&unfinished.0, &target).map_err(failed)?;
        sync_name(&target).map_err(|error| Failure::File(format!("sync {}: {error}", target.display())))?;
        let path = self.file.display().to_string();
        let plain = format!("{path}: {bytes} bytes, revision {revision}");
        out.result(&json!({ "file": path, "bytes": bytes, "revision": revision }), &plain)
    }
}

async fn receive(backup: &mut Incoming, progress: &ProgressBar, out: &mut dyn Write) -> Result<(), Failure> {
    while let Some(part) = backup.next().await? {
        out.write_all(&part).map_err(|error| Failure::File(format!("write the backup: {error}")))?;
        progress.inc(part.len() as u64);
    }
    progress.finish_and_clear();
    Ok(())
}

/// Makes the name of a file durable. Otherwise a power cut could undo the renaming.
fn sync_name(file: &Path) -> io::Result<()> {
    File::open(fs::canonicalize(file)?.parent().expect("a file is in a directory"))?.sync_all()
}

fn style() -> ProgressStyle {
    let template = "{bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}";
    ProgressStyle::with_template(template).expect("the template is valid")
}

/// A file that is removed unless it gets its name.
struct Unfinished(PathBuf);

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After the renaming, there is none.
        fs::remove_file(&self.0).ok();
    }
}
