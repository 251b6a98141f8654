//! `raftkv import`.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::Args;
use raftkv_base::counted;
use raftkv_base::message::flag_with_value;
use raftkv_client::{Client, Range};

use super::{ClientCommand, CommandError, Printer, Result};
use crate::error::warn;
use crate::files::push::Push;
use crate::reconcile::{Guarantee, Plan, Reconcile, ReconcileOptions};
use crate::source::{BackupAccess, Completeness, Contents, backup_status};
use crate::{files, keys};

const EXAMPLES: &str = "\
The cluster at --endpoints receives the keys that differ from the source. Up to 2,000 keys and 4 MB change atomically.
If the import fails, run it again. A JSON line with a field such as \"ttl\": \"1h\" creates a key that expires.

Keys with a lease are listed and left alone, and the exit code is 1 unless you add --exclude-leased. It is also 1 if the
cluster has keys that a complete source lacks.

The import asks before it deletes keys, and before it overwrites values that neither the history nor scheduled backups
could bring back.

Keys get new versions and revisions, so the clients of the source must list their keys again. Leases, users and roles
are not copied. To replace etcd with an exact copy, use `raftkv restore` instead.

With --files, each key is the prefix and a file's path in DIR. The change is one revision, or nothing is written. The
key .raftkv/executables under the prefix lists the executable files. --exclude takes the key of a file or a directory.
The prefix can have up to 100,000 files. Above 10,000, a concurrent change that only deletes keys is detected after the
write: the exit code is then 1, and another import repairs the prefix.

Examples:
  raftkv import --files config/ --prefix web/ --delete --yes
  raftkv import config.jsonl --dry-run
  raftkv import snapshot.db --prefix /registry/ --delete
  raftkv export config/ --prefix --endpoints old1 |
    raftkv import - --endpoints new1";

/// Copy the keys from an export, a directory, a backup or an etcd snapshot
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Import {
    /// A file, backups as for `raftkv restore`, or - for stdin
    ///
    /// A file is the output of `raftkv export`, a backup, or an etcd snapshot.
    #[arg(required_unless_present = "files")]
    source: Option<OsString>,

    /// Import each file in this directory as a key under --prefix, except for .git and .raftkv
    #[arg(long, value_name = "DIR", conflicts_with_all = ["source", "allow_incomplete"])]
    files: Option<PathBuf>,

    /// With --files, use several revisions for a change of more than 2,000 keys or 4 MB
    #[arg(long, requires = "files", conflicts_with = "source")]
    allow_non_atomic: bool,

    /// With --files, also create keys for the untracked files that Git ignores
    #[arg(long, requires = "files", conflicts_with = "source")]
    include_ignored: bool,

    /// Copy only keys with this prefix. With --files, the prefix for the keys, which must end in /
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,

    /// Also delete the keys that the source lacks, after a confirmation
    #[arg(long)]
    delete: bool,

    #[command(flatten)]
    options: ReconcileOptions,

    #[command(flatten)]
    completeness: Completeness,

    #[command(flatten, next_help_heading = "Backups")]
    access: BackupAccess,
}

impl ClientCommand for Import {
    async fn send(mut self, client: &Client, out: &mut Printer) -> Result<()> {
        let ranges = [Range::Prefix(self.prefix.clone().unwrap_or_default().into_bytes())];
        let (source, guarantee) = match (&self.files, &self.source) {
            (Some(directory), _) => {
                self.options.use_for_files();
                let (prefix, includes_ignored) = (files::prefix(&ranges)?, self.include_ignored);
                let push = Push { client, directory, prefix, options: &self.options, includes_ignored };
                (push.read().await?, Guarantee::WholeRange { allows_split: self.allow_non_atomic })
            }
            (None, Some(url)) => (self.read_keys(url, &ranges).await?, Guarantee::EachKey),
            (None, None) => unreachable!("clap requires one of them"),
        };
        let reconcile = Reconcile {
            client,
            ranges: &ranges,
            source: &source,
            deletes: self.delete,
            guarantee,
            saved: None,
            options: &self.options,
        };
        // A dry run ends here.
        let plan = reconcile.plan(out).await.map_err(|error| keys::suggest_narrowing(error, self.prefix.as_deref()))?;
        let Some(plan) = plan else { return Ok(()) };
        reconcile.check_permissions(out, &plan).await?;
        if plan.has_deletions {
            reconcile.confirm(&plan)?;
        } else if loses_values(client, &plan).await? {
            let values = counted(plan.counts.updated, "value");
            self.options.confirmation.ask(&format!("overwriting {values} that cannot be brought back"))?;
        }
        reconcile.apply(out, plan).await
    }
}

impl Import {
    async fn read_keys(&self, url: &OsStr, ranges: &[Range]) -> Result<Contents> {
        let name = url.to_string_lossy();
        if name.starts_with("http://") || name.starts_with("https://") {
            return Err(CommandError::usage(
                "the source is the URL of a server, but import reads only files. Create one with `etcdctl snapshot \
                 save FILE` or `raftkv export > FILE`",
            ));
        }
        let source = self.access.read(url, None, ranges).await.map_err(|error| suggest_files(error, url))?;
        self.completeness.check(&source)?;
        if source.entries.is_empty() && !self.delete {
            return Err(CommandError::failed("no key matches in the source; check the source and --prefix"));
        } else if source.entries.is_empty() {
            warn(
                "warning: no key matches in the source, so --delete deletes the cluster's keys under --prefix, or \
                 in the whole store without --prefix",
            );
        }
        warn(
            "an import copies only keys and values, without versions, revisions, creation order, leases, leased keys, \
             users or roles. For an exact copy, use `raftkv restore`",
        );
        if source.is_etcd {
            warn(
                "warning: restart etcd's clients, so that they list their keys again. The import changes the \
                 revisions, so resumed watches would silently miss changes",
            );
        }
        Ok(source)
    }
}

/// Returns whether the import overwrites values that neither the history nor backups will have.
async fn loses_values(client: &Client, plan: &Plan<'_>) -> Result<bool> {
    if plan.counts.updated == 0 || plan.reversible_to.is_some() {
        return Ok(false);
    }
    let backups = backup_status(&client.status().await?)?;
    Ok(!backups.is_some_and(|backups| backups.record.is_working()))
}

/// Suggests `--files` if the source is a local directory without backups.
fn suggest_files(error: CommandError, source: &OsStr) -> CommandError {
    let CommandError::Backup(cause) = &error else { return error };
    let directory = Path::new(source);
    if !matches!(**cause, raftkv_backup::Error::NoBackups(_)) || !directory.is_dir() {
        return error;
    }
    CommandError::File(format!(
        "{error}. To import each file of the directory as a key, use {} with a --prefix",
        flag_with_value("--files", directory)
    ))
}
