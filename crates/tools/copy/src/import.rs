//! Reads the keys that `raftkv import` copies from a file or from backups.

use std::ffi::OsStr;
use std::path::Path;

use raftkv_base::message::flag_with_value;
use raftkv_client::{Client, Range};

use crate::error::{CopyError, Result};
use crate::reconcile::Plan;
use crate::source::{BackupAccess, Contents, backup_status};

/// A file or backups whose keys are to be imported.
pub struct KeyImport<'a> {
    pub access: BackupAccess,
    pub url: &'a OsStr,
    /// Whether JSON lines may be anything but a complete export.
    pub allows_incomplete: bool,
    /// Whether the import deletes the keys that the source lacks.
    pub deletes: bool,
}

impl KeyImport<'_> {
    /// Reads and checks the keys, and warns about what an import does not copy.
    pub async fn read(&self, ranges: &[Range]) -> Result<Contents> {
        let (url, observer) = (self.url, self.access.observer);
        let name = url.to_string_lossy();
        if name.starts_with("http://") || name.starts_with("https://") {
            return Err(CopyError::usage(
                "the source is the URL of a server, but import reads only files. Create one with `etcdctl snapshot \
                 save FILE` or `raftkv export > FILE`",
            ));
        }
        let source = self.access.read(url, None, ranges).await.map_err(|error| suggest_files(error, url))?;
        source.check_complete(self.allows_incomplete)?;
        if source.entries.is_empty() && !self.deletes {
            return Err(CopyError::failed("no key matches in the source; check the source and --prefix"));
        } else if source.entries.is_empty() {
            observer.warn(
                "warning: no key matches in the source, so --delete deletes the cluster's keys under --prefix, or \
                 in the whole store without --prefix",
            );
        }
        observer.warn(
            "an import copies only keys and values, without versions, revisions, creation order, leases, leased keys, \
             users or roles. For an exact copy, use `raftkv restore`",
        );
        if source.is_etcd {
            observer.warn(
                "warning: restart etcd's clients, so that they list their keys again. The import changes the \
                 revisions, so resumed watches would silently miss changes",
            );
        }
        Ok(source)
    }
}

/// Returns whether the import overwrites values that neither the history nor backups will have.
pub async fn loses_values(client: &Client, plan: &Plan<'_>) -> Result<bool> {
    if plan.counts.updated == 0 || plan.reversible_to.is_some() {
        return Ok(false);
    }
    let backups = backup_status(&client.status().await?)?;
    Ok(!backups.is_some_and(|backups| backups.record.is_working()))
}

/// Suggests `--files` if the source is a local directory without backups.
fn suggest_files(error: CopyError, source: &OsStr) -> CopyError {
    let CopyError::Backup(cause) = &error else { return error };
    let directory = Path::new(source);
    if !matches!(**cause, raftkv_backup::Error::NoBackups(_)) || !directory.is_dir() {
        return error;
    }
    CopyError::File(format!(
        "{error}. To import each file of the directory as a key, use {} with a --prefix",
        flag_with_value("--files", directory)
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;
    use std::{fs, io};

    use raftkv::{Config, Server};
    use raftkv_client::ListEntry;
    use raftkv_store::undo::Difference;
    use tokio::time::{Instant, interval};

    use super::*;
    use crate::observer::Observer;
    use crate::reconcile::{Guarantee, Reconcile, ReconcileOptions, Report, Summary};

    struct NoReport;

    impl Report for NoReport {
        fn writes(&mut self, _: &[Difference<'_>]) -> io::Result<()> {
            Ok(())
        }

        fn skipped(&mut self, _: &[Difference<'_>], _: &str) -> io::Result<()> {
            Ok(())
        }

        fn summary(&mut self, _: Summary) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn only_working_backups_replace_the_history() {
        let root = tempfile::tempdir().unwrap();
        let target = root.path().join("backups");
        fs::create_dir(&target).unwrap();
        let mut config = Config::temporary();
        config.backups.backup_to = Some(target.display().to_string());
        let server = Server::start(config).await.unwrap();
        let client = Client::new(&server.addresses().client_url).unwrap();
        client.put("k", "old").await.unwrap();
        let reconcile = Reconcile {
            client: &client,
            ranges: &[Range::Prefix(Vec::new())],
            source: &Contents::whole(vec![ListEntry { key: "k".into(), ..ListEntry::default() }], 0),
            deletes: false,
            guarantee: Guarantee::EachKey,
            saved: None,
            options: &ReconcileOptions::default(),
            observer: Observer { on_message: drop, on_lines: drop, on_activity: |_| Box::new(|_| {}) },
        };
        let mut plan = reconcile.plan(&mut NoReport).await.unwrap().unwrap();
        plan.reversible_to = None;

        let wait_for = async |is_lost: bool| {
            let (deadline, mut polls) = (Instant::now() + Duration::from_secs(60), interval(Duration::from_millis(20)));
            while loses_values(&client, &plan).await.unwrap() != is_lost {
                assert!(polls.tick().await < deadline, "the answer has not become {is_lost}");
            }
        };
        wait_for(false).await;
        fs::rename(&target, root.path().join("moved")).unwrap();
        fs::write(&target, "no directory").unwrap();
        client.put("other", "needs an archive file").await.unwrap();
        wait_for(true).await;
    }
}
