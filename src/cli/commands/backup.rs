//! `raftkv backup`.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{self, Path};

use clap::Args;
use futures_util::TryStreamExt;
use raftkv_backup::fetch::progress;
use raftkv_backup::restore::{self, BackupHeader, verify_backup};
use raftkv_backup::{Bucket, Kind, Listing, Location, Name, PartialFile, Recipients, S3Url, Target, read_parts};
use raftkv_client::Client;
use raftkv_kv::moment::Time;
use raftkv_log::SNAPSHOT_MAGIC;
use serde_json::json;

use super::{CommandError, Printer, Request};
use crate::cli::error::warn;

const EXAMPLES: &str = "\
The backup contains all leases and every write that was acknowledged before it began. It does not block writes. An
existing file is replaced only after the new one is complete and verified. In a directory or under a prefix, the backup
gets a name of its own. S3 settings come from the AWS_* variables, and an upload needs a temporary file in TMPDIR.

Examples:
  raftkv backup monday.raftkv
  raftkv backup s3://backups/raftkv/
  raftkv backup - | ssh archive 'cat > monday.raftkv'
  raftkv restore monday.raftkv --data-dir /var/lib/raftkv";

/// Save a backup of the store to a file, a directory or S3
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Backup {
    /// A file, a directory, s3://BUCKET/KEY, s3://BUCKET/PREFIX/, or - for stdout
    url: OsString,

    /// Overwrite an S3 object, or a file that is a backup of another cluster, a newer backup, or not a backup
    #[arg(long)]
    force: bool,

    /// Encrypt the backup for these public keys from `age-keygen`
    #[arg(long, value_name = "KEY,KEY", env = "RAFTKV_BACKUP_RECIPIENTS")]
    recipients: Option<String>,
}

impl Request for Backup {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), CommandError> {
        let recipients = self.recipients.as_deref().map(Recipients::parse).transpose();
        let recipients =
            &recipients.map_err(|why| CommandError::Usage(format!("--recipients: {why}")))?.unwrap_or_default();
        if self.url == "-" {
            if recipients.is_empty() {
                receive(client, out.raw()).await?;
            } else {
                let (file, _) = download(client, &env::temp_dir(), recipients).await?;
                io::copy(&mut file.reopen()?, out.raw())?;
            }
            return out.flush();
        }
        let (url, bytes, revision) = match Location::parse(&self.url).map_err(CommandError::Usage)? {
            Location::Path(path) => self.save(client, &path, recipients).await?,
            Location::S3(url) => self.upload(client, &url, recipients).await?,
        };
        let plain = format!("{url}: {bytes} bytes, revision {revision}");
        out.result(&json!({ "file": url, "bytes": bytes, "revision": revision }), &plain)
    }
}

impl Backup {
    /// Writes a file. Returns its path, size and revision.
    async fn save(
        &self,
        client: &Client,
        path: &Path,
        recipients: &Recipients,
    ) -> Result<(String, u64, u64), CommandError> {
        let failed = |error: io::Error| CommandError::File(format!("write {}: {error}", path.display()));
        // Replace the target of a symlink, not the symlink itself.
        let mut target = fs::canonicalize(path).or_else(|_| path::absolute(path)).map_err(failed)?;
        let is_directory = target.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/");
        if !is_directory && target.exists() && !target.is_file() {
            return Err(CommandError::File(format!("{} is not a file; use - for stdout", path.display())));
        }
        if is_directory {
            fs::create_dir_all(&target).map_err(failed)?;
        }
        let directory =
            if is_directory { &target } else { target.parent().expect("a file is in a directory") }.to_owned();
        let earlier = if is_directory {
            Target::open(&Location::Path(directory.clone())).await?.list().await?
        } else {
            Listing::default()
        };
        let (mut partial, header) = download(client, &directory, recipients).await?;
        partial.sync().map_err(failed)?;
        let mut path = path.to_owned();
        if is_directory {
            let name = name(&header, &earlier, recipients)?;
            target.push(&name);
            path.push(&name);
        }
        if !self.force
            && target.exists()
            && let Some(reason) = reason_to_keep(&target, &header)
        {
            let file = path.display();
            return Err(CommandError::File(format!(
                "{file} {reason}; check that the cluster has your data, then choose another file or add --force"
            )));
        }
        let bytes = partial.size_bytes();
        partial.publish(&target).map_err(failed)?;
        Ok((path.display().to_string(), bytes, header.revision))
    }

    /// Writes an S3 object. Returns its URL, size and revision.
    async fn upload(
        &self,
        client: &Client,
        url: &S3Url,
        recipients: &Recipients,
    ) -> Result<(String, u64, u64), CommandError> {
        let (bucket, key) = Bucket::resolve(url).await?;
        let exists = match &key {
            Some(key) => bucket.exists(key).await?,
            None => false,
        };
        if exists && !self.force {
            return Err(CommandError::File(format!("{url} exists; choose another key or add --force")));
        }
        let earlier = if key.is_none() { Target::Bucket(bucket.clone()).list().await? } else { Listing::default() };
        let (file, header) = download(client, &env::temp_dir(), recipients).await?;
        let key = key.map_or_else(|| name(&header, &earlier, recipients), Ok)?;
        let failed = |error: io::Error| CommandError::File(format!("read {}: {error}", file.path().display()));
        let bytes = file.size_bytes();
        let progress = progress("uploading", bytes);
        let parts = read_parts(progress.wrap_read(file.reopen().map_err(failed)?));
        // An existing object stays until its replacement is verified.
        let new = if exists { format!("{key}.{}.new", Time::now().0) } else { key.clone() };
        if let Err(error) = bucket.put(&new, bytes, parts).await {
            if let Err(error) = bucket.discard(&new).await {
                warn(error);
            }
            return Err(error.into());
        }
        if exists {
            bucket.rename(&new, &key).await?;
        }
        Ok((bucket.url(&key), bytes, header.revision))
    }
}

/// Receives a backup into a temporary file, verifies it, and encrypts it if there are recipients.
async fn download(
    client: &Client,
    directory: &Path,
    recipients: &Recipients,
) -> Result<(PartialFile, BackupHeader), CommandError> {
    let failed = |directory: &Path, error| CommandError::File(format!("write to {}: {error}", directory.display()));
    let create = |directory| PartialFile::create_random(directory).map_err(|error| failed(directory, error));
    // The plaintext must not reach the target of an encrypted backup.
    let temporary = env::temp_dir();
    let mut plain = create(if recipients.is_empty() { directory } else { &temporary })?;
    receive(client, &mut plain).await?;
    let header = verify_backup(plain.path()).map_err(|error| CommandError::File(error.to_string()))?;
    if recipients.is_empty() {
        return Ok((plain, header));
    }
    let mut encrypted = create(directory)?;
    let encrypt = async {
        let parts = recipients.encrypt(read_parts(plain.reopen()?));
        parts.try_for_each(|part| std::future::ready(encrypted.write_all(&part))).await
    };
    encrypt.await.map_err(|error| failed(directory, error))?;
    Ok((encrypted, header))
}

/// Returns the name of a backup in a directory or under a prefix that has these `earlier` ones.
fn name(header: &BackupHeader, earlier: &Listing, recipients: &Recipients) -> Result<String, CommandError> {
    let BackupHeader { cluster_id, index, revision } = *header;
    let cluster_id = cluster_id.ok_or_else(|| CommandError::File("the backup has no cluster ID".to_owned()))?;
    let index = earlier.next_index(cluster_id, index);
    Ok(Name {
        cluster_id,
        time: Time::now(),
        index,
        revision,
        kind: Kind::Manual,
        is_encrypted: !recipients.is_empty(),
    }
    .to_string())
}

/// Returns why an existing file may hold data that the `new` backup lacks.
fn reason_to_keep(file: &Path, new: &BackupHeader) -> Option<String> {
    match BackupHeader::read(file) {
        Ok(old) if old.cluster_id != new.cluster_id => Some("is a backup of another cluster".to_owned()),
        Ok(old) if old.revision > new.revision => {
            Some(format!("is a newer backup (revision {}, but the cluster is at {})", old.revision, new.revision))
        }
        Err(restore::Error::CorruptBackup { .. }) if !starts_like_backup(file) => {
            Some("is not a backup, or is encrypted".to_owned())
        }
        // Nothing can be restored from a backup without a valid header.
        Ok(_) | Err(restore::Error::CorruptBackup { .. }) => None,
        Err(error) => Some(format!("cannot be checked ({error})")),
    }
}

/// Whether a file is a backup, or what remains of one after truncation.
fn starts_like_backup(file: &Path) -> bool {
    let mut start = Vec::new();
    let read = File::open(file).and_then(|file| file.take(SNAPSHOT_MAGIC.len() as u64).read_to_end(&mut start));
    read.is_ok() && SNAPSHOT_MAGIC.starts_with(&start)
}

async fn receive(client: &Client, out: &mut dyn Write) -> Result<(), CommandError> {
    let mut backup = client.backup().await?;
    let progress = progress("receiving", backup.about_bytes.unwrap_or(0));
    while let Some(chunk) = backup.next().await? {
        out.write_all(&chunk).map_err(|error| CommandError::File(format!("write the backup: {error}")))?;
        progress.inc(chunk.len() as u64);
    }
    Ok(())
}
