//! Uploads a manual backup to S3, and cleans up after a failure or a signal.

use std::process;
use std::time::Duration;

use raftkv_backup::fetch::progress;
use raftkv_backup::{Bucket, Error as BackupError, IfExists, PartialFile, read_parts};
use raftkv_store::moment::Time;
use tokio::time::timeout;

use crate::commands::signals::until_signal;
use crate::error::{CommandError, Result, warn};

/// How long a failed or interrupted command tries to remove what it has uploaded.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Uploads a file under a name that only this command uses. After a failure, the object may exist
/// without being verified, so it is deleted.
pub async fn put_unique(bucket: &Bucket, key: &str, file: &PartialFile) -> Result<()> {
    let uploaded = put(bucket, key, IfExists::Replace, file).await;
    if uploaded.is_err() {
        clean_up(bucket, key).await;
    }
    uploaded
}

/// Uploads a file as a new object with the name that the user gave. A failure deletes nothing,
/// because another command may have saved its backup under that name meanwhile.
pub async fn put_named(bucket: &Bucket, key: &str, mode: IfExists, file: &PartialFile) -> Result<()> {
    put(bucket, key, mode, file).await.map_err(|error| match error {
        CommandError::Backup(cause) if matches!(*cause, BackupError::Exists(_)) => {
            CommandError::File(format!("{cause}. Choose another key or add --force"))
        }
        error => unknown(error, format!("{} may exist unverified", bucket.url(key))),
    })
}

/// Replaces an object.
///
/// An upload is atomic, but can be verified only after it has replaced the old backup. So a trial
/// upload to another key first shows that the storage returns this file intact. Copying that object
/// would save the second upload, but S3 servers differ in whether and how they copy.
pub async fn overwrite(bucket: &Bucket, key: &str, file: &PartialFile) -> Result<()> {
    let trial = format!("{key}.{}-{}.new", Time::now().0, process::id());
    put_unique(bucket, &trial, file).await?;
    if let Err(error) = put(bucket, key, IfExists::Replace, file).await {
        let [url, trial_url] = [key, &trial].map(|key| bucket.url(key));
        return Err(unknown(error, format!("{url} may have been replaced; the new backup is intact in {trial_url}")));
    }
    clean_up(bucket, &trial).await;
    Ok(())
}

/// Adds what a failed upload may have left behind to its error.
fn unknown(error: CommandError, state: String) -> CommandError {
    if let CommandError::Reported(_) = error {
        warn(state);
        return error;
    }
    raftkv_client::Error::Unknown(format!("{error}. {state}").into()).into()
}

/// Uploads a file and reads it back.
async fn put(bucket: &Bucket, key: &str, mode: IfExists, file: &PartialFile) -> Result<()> {
    let content =
        file.reopen().map_err(|error| CommandError::File(format!("cannot read {}: {error}", file.path().display())))?;
    let progress = progress("uploading", file.size_bytes());
    let parts = read_parts(progress.wrap_read(content));
    let uploaded = until_signal(async { Ok(bucket.put(key, mode, file.size_bytes(), parts).await?) }).await;
    if timeout(CLEANUP_TIMEOUT, bucket.wait_for_aborts()).await.is_err() {
        warn(format_args!("cannot abort the upload of {} within {CLEANUP_TIMEOUT:?}", bucket.url(key)));
    }
    uploaded.map(drop)
}

/// Deletes an object that is no longer needed. A failure does not change the command's outcome.
async fn clean_up(bucket: &Bucket, key: &str) {
    match timeout(CLEANUP_TIMEOUT, bucket.delete(key)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => warn(error),
        Err(_) => {
            warn(format_args!("cannot delete {} within {CLEANUP_TIMEOUT:?}; delete it yourself", bucket.url(key)))
        }
    }
}
