//! `raftkv import`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use raftkv_base::counted;
use raftkv_client::{Client, Range};
use raftkv_copy::files;
use raftkv_copy::files::push::Push;
use raftkv_copy::import::{KeyImport, loses_values};
use raftkv_copy::reconcile::{Guarantee, Reconcile};

use super::{ClientCommand, Printer, Result};
use crate::differences::DifferenceArgs;
use crate::keys;
use crate::observer::STDERR;
use crate::source::{BackupArgs, Completeness};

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
    differences: DifferenceArgs,

    #[command(flatten)]
    completeness: Completeness,

    #[command(flatten, next_help_heading = "Backups")]
    access: BackupArgs,
}

impl ClientCommand for Import {
    fn keep_connection_flags(&mut self, flags: Vec<String>) {
        self.differences.connection_flags = flags;
    }

    async fn send(mut self, client: &Client, out: &mut Printer) -> Result<()> {
        let mut ranges = [Range::Prefix(self.prefix.clone().unwrap_or_default().into_bytes())];
        let (source, guarantee) = match (&self.files, &self.source) {
            (Some(directory), _) => {
                self.differences.use_for_files();
                let (prefix, includes_ignored) = (files::prefix(&ranges)?, self.include_ignored);
                let push = Push { client, directory, prefix, options: &self.differences.options(), includes_ignored };
                (push.read().await?, Guarantee::WholeRange { allows_split: self.allow_non_atomic })
            }
            (None, Some(url)) => {
                let allows_incomplete = self.completeness.allow_incomplete;
                let import = KeyImport { access: self.access.open(), url, allows_incomplete, deletes: self.delete };
                (import.read(&ranges).await?, Guarantee::EachKey)
            }
            (None, None) => unreachable!("clap requires one of them"),
        };
        let options = self.differences.options();
        if self.prefix.is_none() && !self.delete {
            // The export of one prefix needs neither a read of the whole store nor the permission for it.
            ranges = [Range::Prefix(source.common_prefix(options.exclude.iter().map(String::as_bytes)).to_vec())];
        }
        let reconcile = Reconcile {
            client,
            ranges: &ranges,
            source: &source,
            deletes: self.delete,
            guarantee,
            saved: None,
            options: &options,
            observer: STDERR,
        };
        let mut report = self.differences.report(out);
        // A dry run ends here.
        let planned = reconcile.plan(&mut report).await;
        let Some(plan) = planned.map_err(|error| keys::suggest_narrowing(error, self.prefix.as_deref()))? else {
            return Ok(());
        };
        reconcile.check_permissions(&mut report, &plan).await?;
        if plan.has_deletions {
            self.differences.confirm(plan.counts)?;
        } else if loses_values(client, &plan).await? {
            let values = counted(plan.counts.updated, "value");
            self.differences.confirmation.ask(&format!("overwriting {values} that cannot be brought back"))?;
        }
        Ok(reconcile.apply(&mut report, plan).await?)
    }
}
