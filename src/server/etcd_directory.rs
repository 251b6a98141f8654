//! Chooses where the store lives in the data directory, and keeps raftkv and etcd from ignoring
//! each other's data.
//!
//! If a member ignored etcd's data and served an empty store, clients would conclude that all keys
//! were deleted. Kubernetes, for example, would stop all pods. If it ignored restored data and
//! served its old store, the operator's restore would silently have no effect.
//!
//! etcd keeps its data in the subdirectory `member`, which its runbooks copy, move and delete. So
//! `raftkv etcd`, the *drop-in* replacement, uses a *nested* store in `member/raftkv`.
//! `raftkv serve` creates a *flat* store directly in the data directory.

use std::path::{Path, PathBuf};

use raftkv_base::message::quote;
use raftkv_data_dir::etcd_directory::{self, MEMBER, OLD, RENAMED, unused_path};
use raftkv_data_dir::member_directory::{self, OLD_FLAT_STORE, has_flat_store, nested_store};
use raftkv_log::offline::{self, IDENTITY};
use raftkv_log::{StartError, WalError};
use tracing::{info, warn};

use super::error::Error;

/// Where a data directory has its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DirectoryLayout {
    /// Directly in the data directory.
    Flat,
    /// In `member/raftkv`.
    Nested,
    /// This start moves a flat store to `member/raftkv`.
    Converting,
}

/// A data directory that a member may use.
#[derive(Debug, Clone)]
pub(super) struct UsableDirectory {
    path: PathBuf,
    layout: DirectoryLayout,
    is_drop_in: bool,
    pub has_store: bool,
    /// An earlier store was moved aside, so this member must not bootstrap an empty one.
    pub only_joins: bool,
}

impl UsableDirectory {
    /// Fails if the member would ignore data in the directory. This changes no file.
    pub fn check(path: PathBuf, is_drop_in: bool) -> Result<Self, Error> {
        member_directory::check_is_outside(&path).map_err(Error::Usage)?;
        let layout = choose_layout(&path, is_drop_in)?;
        let store = if layout == DirectoryLayout::Nested { nested_store(&path) } else { path.clone() };
        // An unreadable directory counts as a store. The log reports the error when it opens.
        let has_store = !matches!(raftkv_log::owner(&store), Ok(None));

        if let Some(member) = etcd_directory::find(&path) {
            if !has_store || store.starts_with(&member) {
                return Err(etcd_data_error(&path, &member));
            }
            warn!(
                "{} contains etcd data, which raftkv neither reads nor updates; move it away after the migration",
                member.display()
            );
        }
        let earlier = if has_store { None } else { member_directory::find_earlier_store(&path) };
        if let Some(earlier) = &earlier {
            warn!(
                "{} is left over from an earlier cluster, so this member will join a cluster but not bootstrap one. If \
                 no cluster is running, run `raftkv restore` on one member. To start empty instead, move that path out \
                 of the data directory",
                earlier.display()
            );
        }
        if layout == DirectoryLayout::Nested {
            warn_about_renamed_link(&path);
        }
        Ok(UsableDirectory { path, layout, is_drop_in, has_store, only_joins: earlier.is_some() })
    }

    /// Returns the path of the store. For a nested store, it first writes the marker that keeps
    /// etcd from starting, and moves a flat store into place if necessary.
    pub fn prepare(&self) -> Result<PathBuf, StartError> {
        let nested = nested_store(&self.path);
        match self.layout {
            DirectoryLayout::Flat => return Ok(self.path.clone()),
            DirectoryLayout::Nested => member_directory::create(&self.path).map_err(WalError::from)?,
            DirectoryLayout::Converting => {
                member_directory::convert(&self.path)?;
                info!("moved the store to {}", nested.display());
            }
        }
        Ok(nested)
    }

    /// Records that the directory has a store, once the log has opened it. Warns if `raftkv etcd`
    /// uses a flat store, because etcd's runbooks act only on `member`.
    pub fn record_store(&self) -> Result<(), StartError> {
        if self.layout == DirectoryLayout::Flat {
            if !self.is_drop_in {
                return Ok(());
            }
            let member = quote(self.path.join(MEMBER));
            let nested = quote(nested_store(&self.path));
            // The shell command in this warning also creates `member/wal`, which shows that there
            // has been a store. A copy of `member` taken before the next start has no data yet, and
            // `wal` keeps a member from bootstrapping an empty store from that copy.
            warn!(
                "this data directory has the layout of 0.3, so copying or deleting {member} does not affect the \
                 store. To convert it, stop this member, run `rm {member} && mkdir -p \
                 {member}/wal {nested}` as its user, and start it again"
            );
        }
        Ok(member_directory::record_store(&self.path).map_err(WalError::from)?)
    }
}

/// Warns if `member` was a link, probably to a dedicated disk, and has been renamed.
fn warn_about_renamed_link(data_dir: &Path) {
    let member = data_dir.join(MEMBER);
    let link = [RENAMED, OLD].map(|name| data_dir.join(name)).into_iter().find(|path| path.is_symlink());
    if let Some(link) = link
        && !member_directory::is_pinned(&member)
    {
        let [link, member] = [&link, &member].map(|path| path.display());
        warn!(
            "{link} is a link, but the store in {member} does not follow it. To use that disk, stop this member, move \
             {member} there, and put a link in its place. Otherwise delete the old link"
        );
    }
}

/// Returns the shell command that moves the data in `member` to a directory called `name`.
fn move_aside_command(member: &Path, name: &str) -> String {
    if member_directory::is_pinned(member) {
        let contents = Vec::from_iter(member_directory::contents(member).iter().map(quote)).join(" ");
        let target = quote(unused_path(member, name));
        return format!("mkdir {target} && mv {contents} {target}");
    }
    format!("mv {} {}", quote(member), quote(unused_path(member.parent().unwrap_or(member), name)))
}

fn choose_layout(data_dir: &Path, is_drop_in: bool) -> Result<DirectoryLayout, Error> {
    let member = data_dir.join(MEMBER);
    // A flat store has a plain file named `member`, which keeps etcd from starting.
    if member.is_file() {
        return Ok(DirectoryLayout::Flat);
    }
    if !has_flat_store(data_dir) {
        return Ok(if is_drop_in || member.is_dir() { DirectoryLayout::Nested } else { DirectoryLayout::Flat });
    }

    let nested = nested_store(data_dir);
    // There is a flat store. `raftkv serve` can ignore a `member` directory that belongs to etcd,
    // but `raftkv etcd` cannot.
    let uses_member = nested.exists() || (is_drop_in && member.is_dir());
    if !uses_member {
        // A newly restored store is converted automatically. The restore could not know which
        // command would serve it, and there is no earlier version to roll back to.
        let is_new = is_drop_in && member_directory::is_movable(data_dir) && offline::is_newly_restored(data_dir);
        return Ok(if is_new { DirectoryLayout::Converting } else { DirectoryLayout::Flat });
    }
    if nested.join(IDENTITY).exists() || etcd_directory::has_data(&member) {
        return Err(two_stores_error(data_dir));
    }
    if !member_directory::is_movable(data_dir) {
        return Err(Error::Usage(format!(
            "cannot move the store to {}, because `wal` or `snap` is a mount point or a relative link; move its files \
             into an ordinary directory of the same name first",
            nested.display()
        )));
    }
    if member_directory::is_on_other_disk(&member) {
        let (files, nested) = (quote_flat_files(data_dir)?, quote(&nested));
        return Err(Error::Usage(format!(
            "cannot move the store to {nested}, which is on another disk. Run this and start again:\n  \
               mkdir -p {nested} && mv {files} {nested}"
        )));
    }
    Ok(DirectoryLayout::Converting)
}

/// Returns the error for a directory with both a flat store and data in `member`. The message has
/// the shell commands to move either one aside.
fn two_stores_error(data_dir: &Path) -> Error {
    let files = match quote_flat_files(data_dir) {
        Ok(files) => files,
        Err(error) => return error.into(),
    };
    let member = quote(data_dir.join(MEMBER));
    let dir = quote(data_dir);
    let move_aside = move_aside_command(&data_dir.join(MEMBER), OLD);
    let old = quote(unused_path(data_dir, OLD_FLAT_STORE));
    Error::Usage(format!(
        "{member} has data, but there is another store directly in {dir}. Nothing was changed.\n\
         To use the store in {dir}, run this and start again:\n  \
           {move_aside}\n\
         To use the data in {member} instead, run this and start again:\n  \
           mkdir {old} && mv {files} {old}"
    ))
}

/// Returns the error for etcd data in `member`. The message has the shell commands to restore that
/// data, or to move it aside.
fn etcd_data_error(data_dir: &Path, member: &Path) -> Error {
    if let Err(error) = member.read_dir() {
        let member = member.display();
        return Error::Usage(format!("cannot read {member}: {error}; run as its owner, or change the owner"));
    }
    let move_aside = move_aside_command(member, RENAMED);
    let database = etcd_directory::database(member);
    let [dir, member, database] = [data_dir, member, &database].map(quote);
    Error::Usage(format!(
        "{member} contains etcd data, which raftkv would ignore. Nothing was changed.\n\
         To serve that data, stop all members, and run this on one of them. If etcd has run there, choose the one \
         that stopped last:\n  \
           raftkv restore {database} --data-dir {dir}\n\
         On each other member, which then copies the data from that one:\n  \
           {move_aside}"
    ))
}

/// Returns the files of a flat store as words of a shell command.
fn quote_flat_files(data_dir: &Path) -> Result<String, StartError> {
    let files = member_directory::flat_files(data_dir).map_err(WalError::from)?;
    Ok(Vec::from_iter(files.iter().map(quote)).join(" "))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    /// Returns a directory with these empty files. A name that ends with a slash is a directory.
    fn tree(names: &str) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        for name in names.split_whitespace() {
            let (dir, file) = name.rsplit_once('/').unwrap_or(("", name));
            fs::create_dir_all(root.path().join(dir)).unwrap();
            if !file.is_empty() {
                fs::write(root.path().join(name), "").unwrap();
            }
        }
        root
    }

    #[test]
    fn files_decide_the_layout_or_the_refusal() {
        for (files, with_serve, with_etcd) in [
            ("", "Flat", "Nested"),
            ("member/snap/", "Nested", "Nested"),
            ("member/snap/db/README.new", "Nested", "Nested"),
            ("member/snap/db/README member/wal/", "Nested joins", "Nested joins"),
            ("member/snap/db/README member/snap/used/", "Nested joins", "Nested joins"),
            ("member/member.old/", "Nested joins", "Nested joins"),
            ("member/raftkv/identity member.etcd/snap/db", "Nested", "Nested"),
            ("saved/snap/db/README", "Flat joins", "Nested joins"),
            ("default/member/snap/db/README", "Flat joins", "Nested joins"),
            ("default/member.etcd/snap/db", "Flat joins", "Nested joins"),
            ("a/b/member.etcd/snap/db", "Flat", "Nested"),
            ("member", "Flat joins", "Flat joins"),
            ("member.old", "Flat joins", "Nested joins"),
            ("identity", "Flat", "Flat"),
            ("mark.unfinished-restore", "Flat", "Flat"),
            ("set-aside/identity", "Flat", "Flat"),
            ("snap/1.snap", "Flat", "Flat"),
            ("identity member/raftkv/snap/1.snap", "Converting", "Converting"),
            ("identity member/raftkv/identity", "another store", "another store"),
            ("identity member/snap/db", "Flat", "another store"),
            ("identity default/member/snap/db", "Flat", "Flat"),
            ("default/member/snap/db", "etcd data", "etcd data"),
            ("member/wal/0-0.wal", "etcd data", "etcd data"),
            ("member/raftkv/identity member/snap/db", "etcd data", "etcd data"),
            ("snap/db", "is inside", "is inside"),
            ("snap/db/README", "is inside", "is inside"),
        ] {
            let root = tree(files);
            for (is_drop_in, expected) in [(false, with_serve), (true, with_etcd)] {
                match UsableDirectory::check(root.path().to_owned(), is_drop_in) {
                    Ok(UsableDirectory { layout, only_joins, .. }) => {
                        let suffix = if only_joins { " joins" } else { "" };
                        assert_eq!(format!("{layout:?}{suffix}"), expected, "{files}");
                    }
                    Err(error) => assert!(error.to_string().contains(expected), "{files}: {error}"),
                }
            }
        }
    }

    #[test]
    fn interrupted_conversion_moves_only_the_store() {
        let rest = "secured reloaded mark.removed set-aside/identity old-cluster-1/identity wal/1.wal identity";
        let root = tree(&format!("config member/raftkv/snap/1.snap {rest}"));
        assert!(member_directory::find_store(root.path()).is_err());
        let store = UsableDirectory::check(root.path().to_owned(), true).unwrap().prepare().unwrap();
        for name in rest.split(' ').chain(["snap/1.snap", "../../config"]) {
            assert!(store.join(name).exists(), "{name}");
        }
        assert_eq!(member_directory::find_store(root.path()), Ok(store));
    }

    #[test]
    fn conversion_breaks_no_link() {
        let root = tree("identity member/raftkv/ log/1.wal");
        std::os::unix::fs::symlink("log", root.path().join("wal")).unwrap();
        let error = UsableDirectory::check(root.path().to_owned(), true).unwrap_err();
        assert!(error.to_string().contains("relative link"), "{error}");
    }

    #[test]
    fn marker_never_overwrites_a_database() {
        let root = tree("member/snap/");
        let directory = UsableDirectory::check(root.path().to_owned(), true).unwrap();
        let database = root.path().join("member/snap/db");
        fs::write(&database, "data").unwrap();
        assert!(directory.prepare().is_err());
        assert_eq!(fs::read(database).unwrap(), b"data");
    }
}
