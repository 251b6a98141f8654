//! Keeps a member from creating an empty store beside the data of etcd, which also has
//! `--data-dir`.
//!
//! Clients would conclude that all keys were deleted. Kubernetes, for example, would stop all pods.

use std::path::Path;

use raftkv_backup::etcd_directory::{find, find_renamed};
use tracing::warn;

use super::error::Error;

/// How a member may start in a directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Permit {
    /// The member may resume, bootstrap or join.
    Any,
    /// The operator has moved etcd's data aside, so that this member joins a restored one.
    JoinOnly,
}

/// Fails if the directory has etcd's data, and no store of raftkv.
pub(super) fn check(data_dir: &Path, has_store: bool) -> Result<Permit, Error> {
    let Some(member) = find(data_dir) else {
        if has_store {
            return Ok(Permit::Any);
        }
        let Some(moved) = find_renamed(data_dir) else { return Ok(Permit::Any) };
        warn!(
            "{} has data of etcd, so this member only joins a cluster; run `raftkv restore` on one member",
            moved.display()
        );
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
    let [dir, member] = [data_dir, &member].map(quote);
    Err(Error::Usage(format!(
        "{member} has data of etcd, and raftkv would start with an empty store beside it. Nothing was changed.\n\
         To migrate, stop the writers, and run this on one member:\n  \
           etcdctl snapshot save etcd.db    # while etcd still runs\n  \
           raftkv restore etcd.db --data-dir {dir}\n\
         If etcd has already stopped, use the files of the member that stopped last:\n  \
           raftkv restore {member}/snap/db --data-dir {dir}\n\
         On each other member, which then copies the data from that one:\n  \
           mv {member} {member}.etcd\n\
         With kubeadm, restore on the machine of `kubeadm init`, and run `etcdctl member add` for the others."
    )))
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
            assert!(check(dir, false).is_err() && check(dir, true).is_err() == (dir == member));
        }
        fs::rename(&member, member.with_extension("etcd")).unwrap();
        for dir in member.ancestors().skip(1).take(2) {
            assert_eq!(check(dir, false).unwrap(), Permit::JoinOnly);
        }
        assert_eq!(check(root.path(), false).unwrap(), Permit::Any);
    }
}
