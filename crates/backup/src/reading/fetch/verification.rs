//! Reads every file of a target, for `raftkv inspect`.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use raftkv_base::counted;
use raftkv_store::backup::State;

use super::download::DOWNLOADS_MAX;
use super::{Fetch, RestoreSource, progress};
use crate::files::file::FileCondition;
use crate::reading::inspect::{InspectionReport, inspect};
use crate::reading::restore::summarize;
use crate::reading::{timelines, verify};
use crate::{
    Coverage, Damage, Error, FileName, ListedFile, LocalBackup, LocalChain, Location, Span, Target, TargetScan,
};

/// The header of an encrypted file takes at most 2 KiB for each recipient.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// The result of reading all files of one cluster and timeline.
#[derive(Default)]
pub struct BackupVerification {
    pub coverage: Coverage,
    pub files: u64,
    pub size_bytes: u64,
    /// The encrypted files without a checksum, if there is no private key to verify them with.
    pub unverified_files: u64,
    /// The intact files that are encrypted for other keys than the given ones.
    pub undecryptable_files: u64,
    /// What the files from before the retention can restore. A replica may have many of them.
    pub expired_spans: Vec<Span>,
    /// The retained backups of which only a marker exists.
    pub absent: Vec<FileName>,
    /// The result of loading the newest state, or `None` if its files are encrypted and there is no
    /// private key.
    pub newest: Option<Result<InspectionReport, Error>>,
}

impl Fetch<'_> {
    /// Verifies all files of a directory or a prefix. Returns `None` if `location` is one file.
    pub async fn verify_all(&self, location: &Location) -> Result<Option<BackupVerification>, Error> {
        let RestoreSource::Target(target) = &RestoreSource::resolve(location, self.notify).await? else {
            return Ok(None);
        };
        let mut catalog = timelines::choose_to_read(target, self.timeline, self.notify).await?;
        let mut verification = BackupVerification::default();

        let progress = progress("verifying", 0);
        let mut hours = TargetScan::all(target, catalog.scan.cluster_id).hours();
        while let Some(files) = hours.try_next().await? {
            let mut files = Vec::from_iter(files.into_iter().filter_map(|file| catalog.view(file)));
            files.retain(|file| file.condition == FileCondition::Usable);
            progress.inc_length(files.iter().map(|file| file.size_bytes).sum());
            let mut results = stream::iter(files).map(|file| self.check_file(target, file)).buffered(DOWNLOADS_MAX);
            while let Some(FileOutcome { file, damage, lacks_key }) = results.try_next().await? {
                if let Some(damage) = damage {
                    catalog.add_damage(file.name, damage);
                }
                verification.files += 1;
                verification.undecryptable_files += u64::from(lacks_key);
                verification.size_bytes += file.size_bytes;
                verification.unverified_files += u64::from(file.needs_key_to_verify() && self.identities.is_empty());
                progress.inc(file.size_bytes);
            }
        }
        drop(progress);

        catalog.list_all().await?;
        verification.coverage = catalog.coverage();
        verification.expired_spans = catalog.expired_spans();
        let absent = catalog.listing.absent.iter().map(|run| run.first);
        verification.absent = absent.filter(|name| name.is_retained(catalog.oldest_retained())).collect();
        let base = catalog.listing.base(None).map(|base| catalog.listing.backup(base));
        let cannot_decrypt = base.is_some_and(|file| file.name.is_encrypted) && self.identities.is_empty();
        if !cannot_decrypt {
            let inspect = async |backup| self.inspect_chain(target, &backup).await;
            verification.newest = Some(self.read_chain(&mut catalog, inspect).await);
        }
        Ok(Some(verification))
    }

    /// Verifies and loads the single file at `location`.
    pub async fn verify_file(self, location: &Location) -> Result<InspectionReport, Error> {
        let chain @ LocalChain { backup, .. } = &self.run(location).await?;
        inspect_backup(backup, async |state| chain.replay(state)).await
    }

    async fn inspect_chain(&self, target: &Target, backup: &LocalBackup) -> Result<InspectionReport, Error> {
        let replay = async |state: &mut State| self.replay(target, backup, state, &|_| false, drop).await;
        inspect_backup(backup, replay).await
    }

    async fn check_file(&self, target: &Target, file: ListedFile) -> Result<FileOutcome, Error> {
        let mut start = Vec::new();
        let keep_start = |part: &Bytes| start.extend(part.iter().take(HEADER_BYTES_MAX - start.len()));
        let damage = verify::find_damage_and_visit(target, file, &self.identities, keep_start).await?;
        Ok(FileOutcome { file, damage, lacks_key: damage.is_none() && self.identities.lacks_key_for(&start) })
    }
}

/// Loads a backup, and applies its archive files with `replay`.
async fn inspect_backup(
    backup: &LocalBackup,
    replay: impl AsyncFnOnce(&mut State) -> Result<(), Error>,
) -> Result<InspectionReport, Error> {
    let mut findings = inspect(backup.path()).map_err(|error| Error::Unreadable(backup.explain(error)))?;
    if !findings.is_corrupt
        && let Some(state) = &mut findings.state
    {
        let files = backup.archive_files();
        match replay(state).await {
            Ok(()) if files == 0 => {}
            Ok(()) => findings.lines.push(format!(
                "intact after replaying {}: {}",
                counted(files, "archive file"),
                summarize(state)
            )),
            // The caller may find another chain that does not need the damaged file.
            Err(error @ Error::Damaged { .. }) => return Err(error),
            Err(error) => {
                findings.lines.push(error.to_string());
                findings.is_corrupt = true;
            }
        }
    }
    Ok(findings)
}

/// The result of reading one file.
struct FileOutcome {
    file: ListedFile,
    damage: Option<Damage>,
    lacks_key: bool,
}
