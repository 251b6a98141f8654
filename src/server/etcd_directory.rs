//! Keeps raftkv and etcd from ignoring each other's data. Both have a `--data-dir`.
//!
//! With an empty store, clients would conclude that all keys were deleted. Kubernetes, for example,
//! would stop all pods. With an old store, an operator's restore would silently have no effect.

use std::path::Path;

use raftkv_backup::etcd_directory::{self, MEMBER, RENAMED, find, find_renamed, unused_path};
use raftkv_log::offline::{IDENTITY, LOG_DIR, SNAPSHOT_DIR};
use tracing::warn;

use super::error::Error;

/// How a member may start in a directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Permit {
    /// The member may resume, bootstrap or join.
    Any,
    /// The operator has moved an earlier store aside, so that this member joins a restored one.
    JoinOnly,
}

/// Fails if the directory has etcd's data. Only `raftkv serve` tolerates it beside its own store.
pub(super) fn check(data_dir: &Path, has_store: bool, is_drop_in: bool) -> Result<Permit, Error> {
    if is_drop_in && data_dir.join(MEMBER).is_dir() {
        return Err(refusal(data_dir, &data_dir.join(MEMBER), has_store));
    }
    let Some(member) = find(data_dir) else {
        let file = Some(data_dir.join(MEMBER)).filter(|path| path.is_file());
        if has_store {
            if is_drop_in && file.is_none() {
                warn!("{} has no `member`, but a store of raftkv, which this member resumes", data_dir.display());
            }
            return Ok(Permit::Any);
        }
        let Some(left) = find_renamed(data_dir).or(file) else { return Ok(Permit::Any) };
        warn!(
            "{} is left from an earlier store, so this member only joins a cluster; run `raftkv restore` on one member",
            left.display()
        );
        // This member may wait for long, and etcd would start empty meanwhile.
        if is_drop_in {
            lock_out_etcd(data_dir)?;
        }
        return Ok(Permit::JoinOnly);
    };
    if member == data_dir {
        return Err(Error::Usage(format!("{} is inside etcd's data directory; use its parent", member.display())));
    }
    if has_store {
        warn!(
            "{} has data of etcd, which raftkv neither reads nor updates; move it away after the migration",
            member.display()
        );
        return Ok(Permit::Any);
    }
    Err(refusal(data_dir, &member, has_store))
}

/// Makes etcd refuse to start in the directory.
pub(super) fn lock_out_etcd(data_dir: &Path) -> Result<(), Error> {
    etcd_directory::lock_out_etcd(data_dir).map_err(Error::LockOutEtcd)
}

/// Returns the commands that restore etcd's directory `member`, or put it away.
fn refusal(data_dir: &Path, member: &Path, has_store: bool) -> Error {
    let renamed = unused_path(member.parent().unwrap_or(data_dir), RENAMED);
    let [dir, member, renamed] = [data_dir, member, &renamed].map(quote);
    let situation = if has_store {
        let old = quote(&unused_path(data_dir, "raftkv.old"));
        let store = [IDENTITY, LOG_DIR, SNAPSHOT_DIR].map(|name| quote(&data_dir.join(name))).join(" ");
        format!(
            "{member} has data of etcd, for example from `etcdutl snapshot restore`, and there is a store of raftkv \
             beside it. Nothing was changed.\n\
             To keep the store of raftkv, put etcd's data away:\n  \
               mv {member} {renamed}\n\
             To serve etcd's data instead, stop all members, and run this on each one:\n  \
               mkdir {old} && mv {store} {old}\n\
             Then run this on one member:"
        )
    } else {
        format!(
            "{member} has data of etcd, and raftkv would start with an empty store beside it. Nothing was changed.\n\
             To serve that data, stop all members, and run this on one of them. If etcd has run there, choose the one \
             that stopped last:"
        )
    };
    Error::Usage(format!(
        "{situation}\n  \
           raftkv restore {member}/snap/db --data-dir {dir}\n\
         On each other member, which then copies the data from that one:\n  \
           mv {member} {renamed} && touch {member}"
    ))
}

/// Returns a path as one word of a shell command.
fn quote(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = text.chars().all(|char| char.is_alphanumeric() || "/._-".contains(char));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn etcd_data_is_found_one_level_up_and_down() {
        let root = tempfile::tempdir().unwrap();
        let member = root.path().join("etcd/default/member");
        fs::create_dir_all(member.join("snap")).unwrap();
        fs::write(member.join("snap/db"), "").unwrap();
        for dir in member.ancestors().take(3) {
            assert_eq!(find(dir).as_ref(), Some(&member));
            assert!(check(dir, false, false).is_err() && check(dir, true, false).is_err() == (dir == member));
            assert_eq!(check(dir, true, true).is_ok(), dir.ends_with("etcd"));
        }
        fs::rename(&member, member.with_extension("etcd")).unwrap();
        for dir in member.ancestors().skip(1).take(2) {
            assert_eq!(check(dir, false, false).unwrap(), Permit::JoinOnly);
        }
        assert_eq!(check(root.path(), false, false).unwrap(), Permit::Any);
    }
}
