//! `raftkv import`.

use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use raftkv_client::{Client, Error, Range};
use raftkv_kv::moment::Time;

use super::{CommandError, Printer, Request, Result};
use crate::cli::error::warn;
use crate::cli::reconcile::{Options, Reconcile};
use crate::cli::security::SourceSecurity;
use crate::cli::source::{BackupAccess, Completeness, EtcdSource};

const EXAMPLES: &str = "\
The cluster at --endpoints receives the keys that differ from the source. Keys with a lease are listed and left alone,
because their owners re-create them. If the import fails, run it again. If the cluster has keys that the source lacks,
they are listed, and the exit code is 1.

Stop all writes to the source first, because later ones are not copied. Keys get new versions and revisions.
Leases, users and roles are not copied. To replace etcd with an exact copy, use `raftkv restore` instead.

With etcd or its snapshot as the source, the cluster's revision jumps above that of the source, so that watchers list
the keys again. That requires the role root, and a confirmation if it discards any history.

Examples:
  raftkv import http://10.0.0.7:2379
  raftkv import snapshot.db --prefix /registry/ --delete
  raftkv import config.jsonl --dry-run
  raftkv import https://10.0.0.7:2379 --from-cacert ca.crt --from-cert client.crt --from-key client.key
  raftkv import https://10.0.0.7:2379 --from-cacert ca.crt --from-user root --secret-file secret";

/// How far the revision jumps beyond the source's, which may still grow: 5 hours at 50,000 writes
/// per second.
const REVISION_GAP: u64 = 1_000_000_000;

/// Copy the keys from etcd, an etcd snapshot, a backup or an export
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Import {
    /// Comma-separated etcd client URLs, a file, backups as for `raftkv restore`, or - for stdin
    ///
    /// A file is a snapshot of etcd, a backup, or the output of `raftkv export`.
    source: OsString,

    /// Copy only keys with this prefix
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Option<String>,

    /// Also delete the keys that the source lacks, after a confirmation
    #[arg(long)]
    delete: bool,

    /// Raise the revision above the source's even if that is not etcd. This discards the history
    #[arg(long)]
    raise_revision: bool,

    #[command(flatten)]
    options: Options,

    #[command(flatten)]
    completeness: Completeness,

    #[command(flatten, next_help_heading = "Backups")]
    access: BackupAccess,

    #[command(flatten, next_help_heading = "Security of the source")]
    security: SourceSecurity,
}

impl Request for Import {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let prefix = self.prefix.as_deref().unwrap_or_default().as_bytes();
        let ranges = [Range::Prefix(prefix.to_vec())];
        let etcd = self.connect_to_etcd(prefix).await?;
        let source = match &etcd {
            Some(etcd) => etcd.read().await.map_err(CommandError::Source)?,
            None => self.access.read(&self.source, None, &ranges).await?,
        };
        let source = &self.completeness.apply(source);
        if source.entries.is_empty() && !self.delete {
            return Err(CommandError::failed("no key matches in the source; check the source and --prefix"));
        } else if source.entries.is_empty() {
            warn("warning: no key matches in the source, so --delete applies to all selected keys");
        }
        warn(
            "an import copies only names and values. It does not carry over versions, revisions, the order of \
             creation, leases and their keys, users or roles. For an exact copy, use `raftkv restore`",
        );

        let reconcile = Reconcile {
            client,
            ranges: &ranges,
            source,
            deletes: self.delete,
            history_revision: None,
            options: &self.options,
        };
        let plan = reconcile.plan(out).await?;
        // The cluster's revision jumps above the source's. Otherwise a revision that a client has
        // read from the source could match another version of the key.
        let mut raised = None;
        if source.is_etcd || self.raise_revision {
            let revision = revision_above(source.revision)?;
            raised = Some(revision);
            warn(format_args!(
                "the import raises the revision to at least {revision}, and discards the history before that"
            ));
        }
        // A dry run ends here.
        let Some(plan) = plan else { return Ok(()) };

        if plan.has_deletions() {
            reconcile.confirm(&plan)?;
        }
        if let Some(revision) = raised {
            // The history spans `plan.oldest_revision` to `plan.revision`. Ask only if it has any
            // change, and begins before the new revision.
            let discards_history = plan.oldest_revision < revision.min(plan.revision);
            if discards_history {
                self.options.confirmation.ask("discarding the history of all keys")?;
            }
            client.bump_revision(revision).await?;
        }

        let counts = reconcile.write(&plan).await?;
        // A running etcd may have advanced during the import.
        if let Some(etcd) = etcd {
            let interrupted = |error| counts.interrupted(error);
            let revision = etcd.revision().await.map_err(interrupted)?;
            let raised = revision_above(revision).map_err(interrupted)?;
            client.bump_revision(raised).await.map_err(interrupted)?;
        }
        reconcile.verify(out, &plan, counts).await
    }
}

impl Import {
    /// Returns `None` unless the source is a running etcd.
    async fn connect_to_etcd(&self, prefix: &[u8]) -> Result<Option<EtcdSource>> {
        let endpoints = match self.source.to_str() {
            Some(source) if is_endpoint(source) => source,
            _ => return Ok(None),
        };
        let client = self.security.client(endpoints)?;
        let etcd = client.etcd().await.map_err(CommandError::Source)?;
        Ok(Some(EtcdSource::new(etcd, prefix)))
    }
}

/// Returns the revision to jump to.
///
/// Fails if the source's revision exceeds the Unix time in microseconds. For revisions of more than
/// 14 digits, a later `raftkv restore` continues at that number.
fn revision_above(source: u64) -> Result<u64, Error> {
    if source / 1000 > Time::now().0 {
        let advice = "copy the keys with `raftkv revert --from`, which keeps the revision";
        return Err(Error::Rejected(format!("the source's revision {source} leaves no room for a restore; {advice}")));
    }
    Ok(source + REVISION_GAP)
}

/// Whether a source is `http://…`, `https://…` or `HOST:PORT`, and not a file or a bucket.
fn is_endpoint(source: &str) -> bool {
    if let Some((scheme, _)) = source.split_once("://") {
        return !["s3", "file"].contains(&scheme);
    }
    let has_port = source.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    has_port && !Path::new(source).exists()
}
