//! `raftkv export --format etcd`: writes the whole store as a snapshot that `etcdutl` can restore.

use std::io;
use std::path::{self, Path, PathBuf};

use clap::Args;
use raftkv_backup::{PartialFile, Recipients, etcd_snapshot, restore};
use raftkv_base::message::quote_path;
use raftkv_client::Client;
use raftkv_copy::source::MomentArg;
use raftkv_data_dir::member_directory::find_store;
use raftkv_store::backup::{PasswordHash, State};

use super::backup::download;
use super::private_output::make_stdout_private;
use super::{CommandError, Printer, Result};
use crate::error::{warn, warn_in_lines};
use crate::password::PasswordSource;
use crate::source::SourceArgs;

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "With --format etcd")]
pub struct EtcdExport {
    /// Create this file instead of writing to stdout. Only its owner can read it
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,

    /// Print the etcdutl command without --bump-revision, so that watchers can resume
    ///
    /// Use this only if no client can see a later revision than the snapshot's.
    #[arg(long, conflicts_with = "at")]
    keep_revision: bool,

    /// File with root's password for etcd [default: if one is needed, RAFTKV_NEW_PASSWORD or a
    /// prompt]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,

    /// Do not ask for root's password, because root logs in to etcd with a certificate
    #[arg(long, conflicts_with = "new_password_file")]
    no_password: bool,
}

impl EtcdExport {
    pub async fn run(
        &self,
        client: &Client,
        source: &SourceArgs,
        at: Option<&MomentArg>,
        out: &mut Printer,
    ) -> Result<()> {
        match &self.file {
            // Never overwrite a file. It may be the snapshot from which the cluster was restored.
            Some(file) if file.exists() => {
                return Err(CommandError::File(format!("{} exists; choose another file", file.display())));
            }
            None if out.is_terminal() => {
                return Err(CommandError::usage("cannot print a binary snapshot to the terminal; add --file FILE"));
            }
            _ => {}
        }
        let state = match (&source.from, at) {
            (Some(url), _) => {
                check_stopped(url.as_ref())?;
                source.open().access.read_state(url, at).await?
            }
            (None, None) => {
                let (backup, _) = download(client, None, &Recipients::default()).await?;
                restore::read_backup(backup.path()).map_err(|error| CommandError::File(error.to_string()))?
            }
            (None, Some(_)) => {
                return Err(CommandError::usage(
                    "an etcd snapshot of an earlier revision can only be made from backups; add --from with their URL",
                ));
            }
        };
        let root_password = self.root_password(&state)?;
        let command = self.restore_command(&state)?;
        let warnings = self.write(&state, root_password.as_ref(), out);
        for warning in warnings.map_err(|error| CommandError::File(format!("cannot write the snapshot: {error}")))? {
            warn(format_args!("warning: {warning}"));
        }
        warn_in_lines(format_args!(
            "{} exported, {}. Run this for each etcd member, and add its --name, --initial-cluster and \
             --initial-advertise-peer-urls:\n  {command}",
            restore::summarize(&state),
            restore::summarize_auth(&state)
        ));
        Ok(())
    }

    /// Returns the hash of a new password for root, if the user gives one or etcd needs one.
    fn root_password(&self, state: &State) -> Result<Option<PasswordHash>> {
        let file = self.new_password_file.as_deref();
        if file.is_none() {
            if self.no_password || !etcd_snapshot::needs_root_password(state) {
                return Ok(None);
            }
            warn(
                "authentication is enabled, and etcd cannot use root's password hash; set a new password, or add \
                 --no-password if root uses a certificate",
            );
        }
        let source = PasswordSource { file, flag: "new-password-file", variable: "RAFTKV_NEW_PASSWORD" };
        etcd_snapshot::hash_password(&source.read_new("root")?).map(Some).map_err(CommandError::Usage)
    }

    /// Returns the `etcdutl` command that restores the snapshot.
    fn restore_command(&self, state: &State) -> Result<String> {
        let file = quote_path(self.file.as_deref().unwrap_or(Path::new("FILE")));
        let command = format!("etcdutl snapshot restore {file} --data-dir DIR");
        if self.keep_revision {
            return Ok(command);
        }
        let bump = restore::bump_for_etcd(state).map_err(|_| {
            CommandError::failed(
                "cannot derive a higher revision from the system clock; correct the clock, or add --keep-revision and \
                 choose etcdutl's --bump-revision yourself",
            )
        })?;
        Ok(format!("{command} --bump-revision {bump} --mark-compacted"))
    }

    /// Writes the snapshot, and returns the warnings. It goes to a temporary file first, so
    /// `--file` or stdout gets nothing until the snapshot is complete.
    fn write(&self, state: &State, root_password: Option<&PasswordHash>, out: &mut Printer) -> io::Result<Vec<String>> {
        let path = self.file.as_deref().map(path::absolute).transpose()?;
        let mut partial = PartialFile::create_random(path.as_deref().and_then(Path::parent))?;
        let warnings = etcd_snapshot::write(state, root_password, &partial.reopen()?)?;
        if let Some(path) = path {
            partial.sync()?;
            partial.publish(&path)?;
        } else {
            make_stdout_private();
            io::copy(&mut partial.reopen()?, out.raw())?;
            out.raw().flush()?;
        }
        Ok(warnings)
    }
}

/// Fails if a running member has locked this directory.
///
/// The snapshot would lack the member's later writes, and etcd would reuse their revisions.
fn check_stopped(path: &Path) -> Result<()> {
    if raftkv_log::offline::is_in_use(&find_store(path).map_err(CommandError::File)?) {
        return Err(CommandError::File(format!(
            "a member is still running in {}; stop it, or omit --from",
            path.display()
        )));
    }
    Ok(())
}
