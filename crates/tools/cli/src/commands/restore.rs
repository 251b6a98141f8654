//! `raftkv restore`.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use raftkv_backup::etcd_snapshot::{self, LoadedSnapshot};
use raftkv_backup::restore::{self, FirstRevision};
use raftkv_backup::{LocalBackup, LocalChain, Location};
use raftkv_base::FileLock;
use raftkv_base::message::quote;
use raftkv_base::typed_path;
use raftkv_config::CLUSTER_DEFAULT;
use raftkv_copy::source::MomentArg;
use raftkv_data_dir::etcd_directory::{MEMBER, OLD, RENAMED};
use raftkv_data_dir::{etcd_directory, member_directory};
use raftkv_log::{Member, MemberId, PeerUrl};
use raftkv_store::backup::State;

use crate::client::block_on;
use crate::error::{CommandError, Result, succeed, warn};
use crate::source::BackupArgs;

const EXAMPLES: &str = "\
The new cluster has one member and a new cluster ID. No flags need to change:
  1. Stop all members, and move their data directories aside.
     With etcd's flags, treat each directory as under Rejoining instead.
  2. On one machine: raftkv restore monday.raftkv --data-dir /var/lib/raftkv
  3. Start that member with its usual flags. Once it is ready, start the others.

If a restore fails, run it again. Until it succeeds, no member starts from the directory.

To put keys back into a running cluster, use `raftkv revert` instead.

An etcd snapshot is restored with its revisions, leases, users and roles. If a local snapshot has
data that raftkv cannot hold, the command lists it and changes nothing. etcd's own data in
DIR/member is renamed to DIR/member.etcd, and etcd no longer starts there. If DIR/member is a link
or a mount point, the store stays on its disk, and etcd's data moves to DIR/member/member.etcd.

Rejoining: the other members start with empty data directories, and copy the restored member's data.
The restored member must be running first, or they may form a new, empty cluster. With etcd's flags,
an empty data directory may start one even then. So with those flags, on each of the others:
  - Rename the directory DIR/member to DIR/member.old instead.
  - If DIR/member is a link or a mount point, move its contents to DIR/member/member.old.
  - If DIR/member is a plain file, as in 0.3, keep it and move everything else out of DIR.
  - If there is no DIR/member, empty DIR. Start with --initial-cluster-state existing, and list
    the restored member in --initial-cluster.

Examples:
  raftkv restore s3://backups/prod --data-dir /var/lib/raftkv
  raftkv restore s3://backups/prod --to 2026-03-06T17:00:00Z \\
    --data-dir /var/lib/raftkv
  raftkv restore etcd.db --keep-revision --data-dir /var/lib/etcd";

/// Returns what the operator does after a restore or a recovery. It assumes that the other members'
/// directories have the same layout as this one.
///
/// In etcd's layout, the steps leave a trace of the old store behind. With etcd's flags, a machine
/// may list only itself, so it would bootstrap a new cluster in an empty directory.
pub fn next_steps(data_dir: &Path) -> String {
    let member = data_dir.join(MEMBER);
    let preparation = if member.is_file() {
        "move everything except the file `member` out of its data directory"
    } else if member_directory::is_pinned(&member) {
        "keep the link or mount point DIR/member, move its contents to a new directory DIR/member/member.old"
    } else if [MEMBER, OLD, RENAMED].iter().any(|name| data_dir.join(name).exists()) {
        "rename DIR/member to DIR/member.old"
    } else {
        "move its data directory aside"
    };
    format!(
        "start this member with its usual flags and --data-dir {}.\nOn each other member, {preparation}, and start it \
         once this one is ready. If its directory looks different, see \"Rejoining\" in `raftkv restore --help`.",
        quote(typed_path::shown(data_dir))
    )
}

/// Create the data directory of a new cluster from a backup or an etcd snapshot
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Restore {
    /// A backup directory, s3://BUCKET/PREFIX, or a single backup
    ///
    /// A single backup is a file or s3://BUCKET/KEY that --backup-to, `raftkv backup` or `etcdctl
    /// snapshot save` has written. It may also be member/snap/db of a stopped etcd. S3 settings
    /// come from the AWS_* variables.
    #[arg(required_unless_present = "empty")]
    url: Option<OsString>,

    /// Create an empty store, to start over although --backup-to has backups. It deletes none of them
    #[arg(long, conflicts_with_all = ["url", "to", "keep_revision"])]
    empty: bool,

    /// The data directory to create
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Restore to a revision, a time with a zone, or a duration ago such as 10m [default: the newest
    /// state]
    #[arg(long, value_name = "MOMENT", value_parser = MomentArg::parse)]
    to: Option<MomentArg>,

    /// Continue at the snapshot's revision, so that watchers resume. Stop all writers first
    ///
    /// A client that has seen a later revision would silently miss changes. An etcd snapshot keeps
    /// its recent history. A raftkv backup has none, so it continues one revision later, and only
    /// watchers that are up to date resume.
    #[arg(long, conflicts_with_all = ["bump_revision", "to"])]
    keep_revision: bool,

    #[command(flatten)]
    access: BackupArgs,

    #[command(flatten)]
    new_cluster: NewCluster,
}

// The options that `restore` and `recover` share.
#[derive(Debug, Args)]
pub struct NewCluster {
    /// Increase the revision by N [default: jump to a revision derived from the clock]
    ///
    /// The new revision must exceed every revision that clients have seen. The default assumes a
    /// correct clock, and an average of less than 100,000 revisions per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    bump_revision: Option<u64>,
}

impl NewCluster {
    pub fn first_revision(&self) -> FirstRevision {
        match self.bump_revision {
            Some(bump) => FirstRevision::BumpBy(bump),
            None => FirstRevision::FromClock,
        }
    }
}

impl Restore {
    pub fn run(self) -> Result<()> {
        let Some(url) = &self.url else { return self.create_empty() };
        let location = Location::parse(url).map_err(CommandError::Usage)?;
        let mut is_local_etcd_snapshot = false;
        if let Location::Path(path) = &location {
            reject_etcd_directory(path)?;
            is_local_etcd_snapshot = etcd_snapshot::is_snapshot(path);
        }

        let _etcd_lock = self.lock_etcd_database()?;
        let target = self.target()?;

        // After a failed restore, a member must not bootstrap an empty cluster in the directory. So
        // the directory is marked as an unfinished restore before the source is read. There are two
        // exceptions, because etcd may have to keep using the directory if a migration fails:
        // - The directory holds only etcd's data, beside which no member bootstraps.
        // - The source is a local snapshot of etcd, which is checked before anything is written.
        let has_no_store = matches!(raftkv_log::owner(&target), Ok(None));
        let has_only_etcd_data = has_no_store && etcd_directory::find(&self.data_dir).is_some();
        if !has_only_etcd_data && !is_local_etcd_snapshot {
            raftkv_log::offline::begin_restore(&target).map_err(CommandError::failed)?;
        }

        // Downloads are as large as the store, so they belong on its disk.
        let member = self.data_dir.join(MEMBER);
        let downloads = if member_directory::is_pinned(&member) { &member } else { &self.data_dir };
        let access = self.access.open();
        let chain = block_on(async { Ok(access.fetch(&location, self.to.as_ref(), downloads).await?) });
        let chain = chain.map_err(CommandError::failed)?;
        let source = &chain.backup;
        let own = only_member();
        // A *listed* source was chosen from a directory or a prefix of raftkv's own backups.
        let is_etcd_snapshot = !source.is_listed() && etcd_snapshot::is_snapshot(source.path());
        let summary = if is_etcd_snapshot {
            self.restore_etcd(source, &target, own)?
        } else {
            if has_only_etcd_data {
                // Verify the file first. `restore_backup` would mark etcd's directory as an
                // unfinished restore even if the file is missing or corrupt.
                restore::verify_backup(source.path()).map_err(|error| CommandError::Failed(source.explain(error)))?;
            }
            self.restore_backup(&chain, &target, own)?
        };
        self.finish(&summary, is_etcd_snapshot)
    }

    fn create_empty(&self) -> Result<()> {
        let _etcd_lock = self.lock_etcd_database()?;
        restore::create_empty(&self.target()?, only_member(), self.first_revision()).map_err(CommandError::failed)?;
        self.finish("created a store without keys, users or roles", false)
    }

    /// Puts the new store in its place, and prints the next steps.
    fn finish(&self, summary: &str, is_etcd_snapshot: bool) -> Result<()> {
        let member = self.data_dir.join(MEMBER);
        // `replace_member` converts a directory from the layout of version 0.3, where `member` is a
        // plain file. The other members still have that layout, so choose their steps first.
        let steps_for_old_layout = member.is_file().then(|| next_steps(&self.data_dir));
        if is_etcd_snapshot || member.exists() {
            self.replace_member().map_err(|error| {
                CommandError::Failed(format!(
                    "{summary}, but cannot set up {}: {error}; correct that, and start the member",
                    member.display()
                ))
            })?;
        }
        if self.access.identity.is_some() {
            warn("the new cluster writes plaintext backups unless its members have --backup-recipients");
        }
        let steps = steps_for_old_layout.unwrap_or_else(|| next_steps(&self.data_dir));
        succeed(format_args!("{summary}; {steps}"))
    }

    /// Returns the directory to write the store to. etcd's `member` stays in place until the restore
    /// has succeeded, so the store begins beside it, or inside it if it has its own disk.
    fn target(&self) -> Result<PathBuf> {
        member_directory::check_is_outside(&self.data_dir).map_err(CommandError::Usage)?;
        if raftkv_log::offline::is_in_use(&member_directory::nested_store(&self.data_dir)) {
            return Err(CommandError::Failed(format!(
                "a member is still running in {}; stop it",
                typed_path::shown(&self.data_dir).display()
            )));
        }
        let member = self.data_dir.join(MEMBER);
        if member.is_symlink() && !member.exists() {
            return Err(CommandError::Failed(format!(
                "{} is a broken link; mount or create its target, or remove the link",
                member.display()
            )));
        }
        if self.needs_staging() {
            return member_directory::begin_staging(&self.data_dir).map_err(|error| {
                CommandError::Failed(format!("cannot delete an unfinished store in {MEMBER}: {error}"))
            });
        }
        if etcd_directory::has_data(&member) {
            return Ok(self.data_dir.clone());
        }
        member_directory::find_store(&self.data_dir).map_err(CommandError::Failed)
    }

    /// Returns whether the new store replaces etcd's data in a `member` that cannot be renamed.
    fn needs_staging(&self) -> bool {
        let member = self.data_dir.join(MEMBER);
        member_directory::is_pinned(&member)
            && etcd_directory::has_data(&member)
            && !member_directory::has_flat_store(&self.data_dir)
    }

    fn etcd_database(&self) -> PathBuf {
        etcd_directory::database(&self.data_dir.join(MEMBER))
    }

    /// Fails if etcd runs in the data directory, and keeps it from starting there meanwhile.
    fn lock_etcd_database(&self) -> Result<Option<FileLock>> {
        let database = self.etcd_database();
        if database.is_dir() {
            return Ok(None);
        }
        match File::open(&database).and_then(etcd_snapshot::lock) {
            Ok(lock) => Ok(Some(lock)),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(CommandError::Failed(format!("cannot lock {}: {error}", database.display()))),
        }
    }

    /// Puts the restored store in the place of etcd's. Otherwise etcd could start with old data, or
    /// with none.
    fn replace_member(&self) -> io::Result<()> {
        let data_dir = &self.data_dir;
        let member = data_dir.join(MEMBER);
        if member.is_file() {
            // Version 0.3 used a plain file as the marker that keeps etcd from starting.
            fs::remove_file(&member)?;
        } else if self.needs_staging() {
            let renamed = etcd_directory::unused_path(&member, RENAMED);
            member_directory::finish_staging(data_dir, &renamed).map_err(io::Error::other)?;
            warn(format_args!("etcd's files are now in {}", renamed.display()));
        } else if etcd_directory::has_data(&member) {
            let renamed = etcd_directory::unused_path(data_dir, RENAMED);
            fs::rename(&member, &renamed)?;
            warn(format_args!("etcd's files are now in {}", renamed.display()));
        }
        if !member_directory::has_flat_store(data_dir) {
            member_directory::create(data_dir).map_err(io::Error::other)?;
        } else if member_directory::is_movable(data_dir) {
            member_directory::convert(data_dir).map_err(io::Error::other)?;
        }
        member_directory::record_store(data_dir).map_err(io::Error::other)
    }

    fn first_revision(&self) -> FirstRevision {
        if self.keep_revision { FirstRevision::Keep } else { self.new_cluster.first_revision() }
    }

    /// Restores a backup of raftkv with its archive files, and returns a summary.
    fn restore_backup(&self, chain: &LocalChain, target: &Path, own: Member) -> Result<String> {
        let source = &chain.backup;
        let failed = |error: restore::Error| CommandError::Failed(source.explain(error));
        let replay = |state: &mut State| {
            chain.replay(state)?;
            warn(restore::describe_reached(state));
            warn_if_auth_is_off(state);
            Ok(())
        };
        let first = self.first_revision();
        let summary = restore::restore(source.path(), replay, target, own, first).map_err(failed)?;
        Ok(format!("{summary} restored"))
    }

    /// Restores a snapshot of etcd, and returns a summary.
    fn restore_etcd(&self, source: &LocalBackup, target: &Path, own: Member) -> Result<String> {
        let LoadedSnapshot { state, members, warnings } = etcd_snapshot::load(source.path())
            .map_err(|why| CommandError::Failed(format!("cannot restore {}: {why}", source.url())))?;
        for warning in warnings {
            warn(format_args!("warning: {warning}"));
        }
        self.check_newest(source.path(), state.revision())?;
        warn_if_auth_is_off(&state);
        let auth = restore::summarize_auth(&state);
        let first = self.first_revision();
        let summary = restore::restore_etcd(state, members, target, own, first).map_err(CommandError::failed)?;
        Ok(format!("{summary} restored, {auth}"))
    }

    /// Warns if etcd's own database in the data directory has later writes than the snapshot. With
    /// `--keep-revision`, that is an error.
    fn check_newest(&self, snapshot: &Path, revision: u64) -> Result<()> {
        let database = self.etcd_database();
        if database == snapshot || !database.is_file() {
            return Ok(());
        }
        let name = database.display();
        // Only the revision matters, so the filter selects no key.
        match etcd_snapshot::read(&database, |_| false) {
            Ok(etcd_snapshot::SnapshotKeys { revision: newest, .. }) if newest > revision => {
                let problem = format!("the snapshot has revision {revision}, but {name} has {newest}");
                if self.keep_revision {
                    return Err(CommandError::Failed(format!(
                        "{problem}; to keep the later writes, restore that database instead. To drop them, omit --keep-revision"
                    )));
                }
                warn(format_args!("warning: {problem}; the later writes are not copied"));
            }
            Ok(_) => {}
            Err(error) => warn(format_args!("warning: cannot check {name} for later writes: {error}")),
        }
        Ok(())
    }
}

/// Returns the new cluster's member. Its first start moves it to the peer URL in its flags.
fn only_member() -> Member {
    Member { id: MemberId(1), urls: vec![PeerUrl::parse(CLUSTER_DEFAULT).expect("the default is valid")] }
}

fn warn_if_auth_is_off(state: &State) {
    if !state.auth().is_enabled() {
        warn("the backup has authentication off; a member with a secret and without --allow-plain will enable it");
    }
}

/// Fails if the source is etcd's data directory or its `member` directory, instead of a file.
fn reject_etcd_directory(source: &Path) -> Result<()> {
    let Some(member) = etcd_directory::find(source) else { return Ok(()) };
    if member == source || member.parent() == Some(source) {
        return Err(CommandError::Usage(format!(
            "{} is an etcd data directory; specify a snapshot file instead, or the database file {}",
            source.display(),
            etcd_directory::database(&member).display()
        )));
    }
    Ok(())
}
