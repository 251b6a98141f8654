//! `raftkv backup`.

mod upload;

use std::env;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{self, Path, PathBuf};

use clap::Args;
use futures_util::StreamExt;
use raftkv_backup::fetch::progress;
use raftkv_backup::restore::{self, BackupHeader, verify_backup};
use raftkv_backup::{
    Bucket, Catalog, ClusterTimeline, Error as BackupError, FileKind, FileName, IfExists, Listing, Location,
    PartialFile, Recipients, Retries, S3Url, Target, read_parts,
};
use raftkv_client::Client;
use raftkv_config::kind::Declare;
use raftkv_copy::source::own_timeline;
use raftkv_log::{SNAPSHOT_MAGIC, WalError};
use raftkv_store::moment::Time;
use serde_json::json;

use self::upload::{overwrite, put_named, put_unique};
use super::private_output::make_stdout_private;
use super::signals::until_signal;
use super::{ClientCommand, CommandError, Printer, Result};
use crate::error::warn;

const EXAMPLES: &str = "\
The backup contains all leases and every write that was acknowledged before it began. It does not block writes. An
existing file is replaced only after the new one is complete and verified. In a directory or under a prefix, the backup
is named automatically. S3 settings come from the AWS_* variables, and an upload needs a temporary file in TMPDIR.

Examples:
  raftkv backup monday.raftkv
  raftkv backup s3://backups/raftkv/
  raftkv backup - | ssh archive 'cat > monday.raftkv'
  raftkv restore monday.raftkv --data-dir /var/lib/raftkv";

/// Linux follows at most this many symbolic links in a path.
const LINKS_MAX: usize = 40;

/// Save a backup of the store to a file, a directory or S3
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Backup {
    /// A file, a directory, s3://BUCKET/KEY, s3://BUCKET/PREFIX/, or - for stdout
    url: OsString,

    /// Overwrite any file or S3 object. By default, only a file with an older, unencrypted backup
    /// of this cluster is replaced
    #[arg(long)]
    force: bool,

    /// Encrypt the backup for these public keys from `age-keygen`
    #[arg(long, protective(), additive(|_| true), value_name = "KEY,KEY", env = "RAFTKV_BACKUP_RECIPIENTS")]
    recipients: Option<String>,

    /// Write an unencrypted backup even if the destination has encrypted ones
    #[arg(long)]
    allow_plaintext: bool,
}

/// A backup that has reached its destination.
struct Saved {
    url: String,
    bytes: u64,
    revision: u64,
}

impl ClientCommand for Backup {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let recipients = match &self.recipients {
            Some(keys) => Recipients::parse(keys).map_err(|why| CommandError::Usage(format!("--recipients: {why}")))?,
            None => Recipients::default(),
        };
        if self.url == "-" {
            if out.is_terminal() {
                return Err(CommandError::usage(
                    "cannot print a binary backup to the terminal; redirect stdout, or name a file",
                ));
            }
            make_stdout_private();
            if recipients.is_empty() {
                receive(client, out.raw(), "stdout").await?;
            } else {
                let (file, _) = download(client, None, &recipients).await?;
                io::copy(&mut file.reopen()?, out.raw())?;
            }
            return Ok(out.raw().flush()?);
        }
        let Saved { url, bytes, revision } = match Location::parse(&self.url).map_err(CommandError::Usage)? {
            Location::Path(path) => until_signal(self.save(client, path, &recipients)).await?,
            Location::S3(url) => self.upload(client, &url, &recipients).await?,
        };
        let plain = format!("{url}: {bytes} bytes, revision {revision}");
        out.result(&json!({ "file": url, "bytes": bytes, "revision": revision }), &plain)
    }
}

impl Backup {
    /// Writes the backup to the path that the user has `typed`, or into it if it is a directory.
    async fn save(&self, client: &Client, typed: PathBuf, recipients: &Recipients) -> Result<Saved> {
        let location = Location::Path(typed.clone());
        let failed = |error: io::Error| CommandError::File(format!("cannot write {location}: {error}"));
        let mut resolved = follow_links(&typed).map_err(failed)?;
        let mut shown = typed.clone();
        let is_directory = resolved.is_dir() || typed.as_os_str().as_encoded_bytes().ends_with(b"/");
        let directory = if is_directory { &resolved } else { resolved.parent().expect("a file is in a directory") };
        let target = Target::open_for_command(&Location::Path(directory.to_owned()), warn).await?;
        self.check_plaintext(&target, recipients).await?;

        let (mut file, header) = if is_directory {
            fs::create_dir_all(&resolved).map_err(failed)?;
            if let Err(error) = target.delete_abandoned().await
                && !is_denied(&error)
            {
                warn(error);
            }
            let (file, header, name) = download_named(client, &target, Some(&resolved), recipients).await?;
            resolved.push(&name);
            shown.push(&name);
            (file, header)
        } else if typed.exists() && !typed.is_file() {
            return Err(CommandError::File(format!("{location} is not a regular file; name one, or use - for stdout")));
        } else {
            download(client, Some(directory), recipients).await?
        };

        // Sync before checking the existing file. The fsync may take seconds, in which another
        // process could replace the checked file before the rename.
        file.read_back().map_err(failed)?;
        let url = shown.display().to_string();
        if !self.force
            && resolved.exists()
            && let Some(reason) = reason_to_keep(&resolved, &header)
        {
            return Err(CommandError::File(format!(
                "{url} {reason}; check that the cluster has your data, then choose another file or add --force"
            )));
        }
        let bytes = file.size_bytes();
        file.publish(&resolved).map_err(failed)?;
        Ok(Saved { url, bytes, revision: header.revision })
    }

    /// Writes an S3 object at `url`, or under that prefix.
    async fn upload(&self, client: &Client, url: &S3Url, recipients: &Recipients) -> Result<Saved> {
        let (bucket, key) = Bucket::resolve(url, Retries::Long(warn)).await?;
        let target = Target::Bucket(bucket.clone());
        self.check_plaintext(&target, recipients).await?;
        // Without a key, the URL is a prefix, and the backup gets a generated name.
        let Some(key) = key else {
            let (file, header, name) = download_named(client, &target, None, recipients).await?;
            put_unique(&bucket, &name, &file).await?;
            return Ok(Saved { url: bucket.url(&name), bytes: file.size_bytes(), revision: header.revision });
        };

        let exists = bucket.size(&key).await?.is_some();
        if exists && !self.force {
            return Err(CommandError::File(format!("{url} exists; choose another key or add --force")));
        }
        let (file, header) = download(client, None, recipients).await?;
        if exists {
            overwrite(&bucket, &key, &file).await?;
        } else {
            let mode = if self.force { IfExists::Replace } else { IfExists::Fail };
            put_named(&bucket, &key, mode, &file).await?;
        }
        Ok(Saved { url: bucket.url(&key), bytes: file.size_bytes(), revision: header.revision })
    }

    /// Fails if an unencrypted backup is about to join encrypted ones.
    async fn check_plaintext(&self, target: &Target, recipients: &Recipients) -> Result<()> {
        if !recipients.is_empty() || self.allow_plaintext {
            return Ok(());
        }
        let url = target.url("");
        match is_encrypted(target).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(CommandError::File(format!(
                "{url} has encrypted backups, but this one would be plaintext; add --recipients with their public \
                 keys, or --allow-plaintext"
            ))),
            Err(error) if is_denied(&error) => {
                warn(format_args!(
                    "this backup is plaintext; cannot check whether the others in {url} are encrypted: {error}"
                ));
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether the user may not read a directory. The user may still be allowed to write files there.
fn is_denied(error: &BackupError) -> bool {
    matches!(error, BackupError::File { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
}

/// Whether any cluster encrypts its recent backups in the target. If a cluster has scheduled
/// backups, the newest one decides, because the operator may have turned encryption off.
async fn is_encrypted(target: &Target) -> Result<bool, BackupError> {
    for cluster_id in target.clusters().await? {
        let listing = Catalog::open(target, cluster_id).await?.listing;
        let is_encrypted = match listing.scheduled_backups().next_back() {
            Some(newest) => newest.is_encrypted,
            None => listing.backups.iter().any(|backup| backup.name.is_encrypted),
        };
        if is_encrypted {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the absolute path of the file that a write to `path` would reach. That file need not
/// exist.
fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        if !path.is_symlink() {
            return Ok(path);
        }
        path = path.with_file_name("").join(fs::read_link(&path)?);
    }
    Err(rustix::io::Errno::LOOP.into())
}

/// Receives a backup into a temporary file, verifies it, and encrypts it if there are recipients.
///
/// To rename the file to its destination later, pass the destination's `directory`. `None` uses the
/// system's temporary directory.
pub(super) async fn download(
    client: &Client,
    directory: Option<&Path>,
    recipients: &Recipients,
) -> Result<(PartialFile, BackupHeader)> {
    let shown = |directory: Option<&Path>| directory.map_or_else(env::temp_dir, Path::to_owned).display().to_string();
    let failed =
        |directory: Option<&Path>, error| CommandError::File(format!("cannot write to {}: {error}", shown(directory)));
    // The plaintext must not reach the target of an encrypted backup.
    let plain_directory = if recipients.is_empty() { directory } else { None };
    let mut plain = PartialFile::create_random(plain_directory).map_err(|error| failed(plain_directory, error))?;
    receive(client, &mut plain, shown(plain_directory)).await?;
    let header = verify_backup(plain.path()).map_err(|error| CommandError::File(error.to_string()))?;
    if recipients.is_empty() {
        return Ok((plain, header));
    }
    let encrypted = encrypt(&plain, directory, recipients).await.map_err(|error| failed(directory, error))?;
    Ok((encrypted, header))
}

/// Like [`download`], and also returns a name that sorts after the backups in `target`.
async fn download_named(
    client: &Client,
    target: &Target,
    directory: Option<&Path>,
    recipients: &Recipients,
) -> Result<(PartialFile, BackupHeader, String)> {
    let ClusterTimeline { cluster_id, timeline } = own_timeline(client).await?;
    let earlier = match Catalog::open(target, cluster_id).await {
        Err(error) if is_denied(&error) => Listing::default(),
        catalog => catalog?.listing,
    };
    let (file, header) = download(client, directory, recipients).await?;
    if header.cluster_id != Some(cluster_id) {
        return Err(CommandError::File("the endpoints belong to different clusters; check --endpoints".to_owned()));
    }
    let index = earlier.next_index(header.index);
    let mut name = FileName::new(cluster_id, Time::now(), index, header.revision, FileKind::Manual);
    name.timeline = timeline.unwrap_or_default();
    name.keys = Some(header.keys);
    name.is_encrypted = !recipients.is_empty();
    Ok((file, header, name.to_string()))
}

async fn encrypt(plain: &PartialFile, directory: Option<&Path>, recipients: &Recipients) -> io::Result<PartialFile> {
    let mut encrypted = PartialFile::create_random(directory)?;
    let mut parts = recipients.encrypt(read_parts(plain.reopen()?));
    while let Some(part) = parts.next().await {
        encrypted.write_all(&part?)?;
    }
    Ok(encrypted)
}

/// Returns why an existing file may hold data that the `new` backup lacks.
fn reason_to_keep(file: &Path, new: &BackupHeader) -> Option<String> {
    match BackupHeader::read(file) {
        Ok(old) if old.cluster_id != new.cluster_id => Some("is a backup of another cluster".to_owned()),
        Ok(old) if old.revision > new.revision => {
            Some(format!("is a newer backup (revision {}, but the cluster is at {})", old.revision, new.revision))
        }
        Err(restore::Error::Wal(WalError::Corrupt { .. })) if !starts_like_backup(file) => {
            Some("is not a backup, or is encrypted".to_owned())
        }
        // The file may be replaced. Either it is a backup of this cluster that the new backup
        // supersedes, or its header is corrupt, so that nothing can be restored from it.
        Ok(_) | Err(restore::Error::Wal(WalError::Corrupt { .. })) => None,
        Err(error) => Some(format!("cannot be checked ({error})")),
    }
}

/// Whether a file is a backup, or what remains of one after truncation.
fn starts_like_backup(file: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(file).and_then(|file| file.take(SNAPSHOT_MAGIC.len() as u64).read_to_end(&mut start));
    read.is_ok() && SNAPSHOT_MAGIC.starts_with(&start)
}

/// Streams a backup from the cluster to `out`. `destination` names `out` in an error.
async fn receive(client: &Client, out: &mut dyn Write, destination: impl Display) -> Result<()> {
    let mut backup = client.backup().await?;
    let progress = progress("receiving", backup.estimated_bytes.unwrap_or(0));
    while let Some(chunk) = backup.next().await? {
        out.write_all(&chunk)
            .map_err(|error| CommandError::File(format!("cannot write the backup to {destination}: {error}")))?;
        progress.inc(chunk.len() as u64);
    }
    Ok(())
}
