//! `raftkv backup`.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{self, Path, PathBuf};

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use raftkv_client::{Backup as Incoming, Client};
use raftkv_log::SNAPSHOT_MAGIC;
use serde_json::json;
use tempfile::NamedTempFile;

use super::{Failure, Printer, Request};
use crate::offline::{self, BackupHeader, verify_backup};

const EXAMPLES: &str = "\
The backup contains all leases and every write that was acknowledged before it began. It does not block writes. An
existing file is replaced only after the new one is complete and verified.

Examples:
  raftkv backup monday.raftkv
  raftkv backup - | ssh archive 'cat > monday.raftkv'
  raftkv restore monday.raftkv --data-dir /var/lib/raftkv";

/// Save a backup of the store to a file
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Backup {
    /// The file to write, or - for stdout
    file: PathBuf,

    /// Overwrite the file even if it is a backup of another cluster, a newer backup, or not a backup
    #[arg(long)]
    force: bool,
}

impl Request for Backup {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), Failure> {
        let mut backup = client.backup().await?;
        let progress = ProgressBar::new(backup.about_bytes.unwrap_or(0)).with_style(style());
        if self.file == Path::new("-") {
            receive(&mut backup, &progress, out.raw()).await?;
            return out.flush();
        }
        let failed = |error: io::Error| Failure::File(format!("write {}: {error}", self.file.display()));
        // Replace the target of a symlink, not the symlink itself.
        let target = fs::canonicalize(&self.file).or_else(|_| path::absolute(&self.file)).map_err(failed)?;
        if target.exists() && !target.is_file() {
            return Err(Failure::File(format!("{} is not a file; use - for stdout", self.file.display())));
        }
        let directory = target.parent().expect("a file is in a directory");
        // Only the owner can read the temporary file, and it is deleted on failure.
        let mut partial = NamedTempFile::with_prefix_in("raftkv-partial-backup-", directory).map_err(failed)?;
        receive(&mut backup, &progress, &mut partial).await?;
        partial.as_file().sync_all().map_err(failed)?;
        let header = verify_backup(partial.path()).map_err(|error| Failure::File(error.to_string()))?;
        if !self.force
            && target.exists()
            && let Some(reason) = reason_to_keep(&target, &header)
        {
            let file = self.file.display();
            return Err(Failure::File(format!(
                "{file} {reason}; check that the cluster has your data, then choose another file or add --force"
            )));
        }
        let file = partial.persist(&target).map_err(|error| failed(error.into()))?;
        // Without a directory fsync, a power failure could undo the rename.
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
        let bytes = file.metadata().map_err(failed)?.len();
        let (path, revision) = (self.file.display().to_string(), header.revision);
        let plain = format!("{path}: {bytes} bytes, revision {revision}");
        out.result(&json!({ "file": path, "bytes": bytes, "revision": revision }), &plain)
    }
}

/// Returns why an existing file may hold data that the `new` backup lacks.
fn reason_to_keep(file: &Path, new: &BackupHeader) -> Option<String> {
    match BackupHeader::read(file) {
        Ok(old) if old.cluster_id != new.cluster_id => Some("is a backup of another cluster".to_owned()),
        Ok(old) if old.revision > new.revision => {
            Some(format!("is a newer backup (revision {}, but the cluster is at {})", old.revision, new.revision))
        }
        Err(offline::Error::CorruptBackup { .. }) if !starts_like_backup(file) => Some("is not a backup".to_owned()),
        // Nothing can be restored from a backup without a valid header.
        Ok(_) | Err(offline::Error::CorruptBackup { .. }) => None,
        Err(error) => Some(format!("cannot be checked ({error})")),
    }
}

/// Whether a file is a backup, or what remains of one after truncation.
fn starts_like_backup(file: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(file).and_then(|file| file.take(SNAPSHOT_MAGIC.len() as u64).read_to_end(&mut start));
    read.is_ok() && SNAPSHOT_MAGIC.starts_with(&start)
}

async fn receive(backup: &mut Incoming, progress: &ProgressBar, out: &mut dyn Write) -> Result<(), Failure> {
    while let Some(chunk) = backup.next().await? {
        out.write_all(&chunk).map_err(|error| Failure::File(format!("write the backup: {error}")))?;
        progress.inc(chunk.len() as u64);
    }
    progress.finish_and_clear();
    Ok(())
}

fn style() -> ProgressStyle {
    let template = "{bar:40} {bytes} of about {total_bytes}, {bytes_per_sec}";
    ProgressStyle::with_template(template).expect("the template is valid")
}
