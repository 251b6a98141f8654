//! Tests what other programs do to the directory, at exact points of an update.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use super::*;
use crate::files::Value;

/// Returns keys with these names and the value `ours`.
fn snapshot(names: &[&str]) -> Snapshot {
    let value = Value { bytes: b"ours"[..].into(), create_revision: 1 };
    Snapshot {
        keys: names.iter().map(|name| (name.as_bytes().to_vec(), value.clone())).collect(),
        ..Snapshot::default()
    }
}

fn apply(mirror: &mut Mirror, names: &[&str]) -> Result<Outcome, Error> {
    mirror.apply(&snapshot(names), &CancellationToken::new())
}

/// Returns a directory with these committed files.
fn committed(names: &[&str]) -> (TempDir, Mirror) {
    let root = TempDir::new().unwrap();
    let mut mirror = Mirror::open(root.path(), "600".parse().unwrap()).unwrap();
    apply(&mut mirror, names).unwrap();
    mirror.commit().unwrap();
    (root, mirror)
}

/// Replaces a file with a directory, and returns the path of a file in it.
fn replace_with_directory(path: &Path) -> PathBuf {
    fs::remove_file(path).unwrap();
    fs::create_dir(path).unwrap();
    fs::write(path.join("file"), "theirs").unwrap();
    path.join("file")
}

#[test]
fn deleted_key_spares_a_directory_in_its_place() {
    let (root, mut mirror) = committed(&["a", "gone"]);
    let theirs = replace_with_directory(&root.path().join("gone"));
    apply(&mut mirror, &["a"]).unwrap();
    mirror.commit().unwrap();
    assert!(theirs.exists());
}

#[test]
fn rollback_spares_a_directory_in_place_of_a_file() {
    let (root, mut mirror) = committed(&["a"]);
    apply(&mut mirror, &["a", "new"]).unwrap();
    let theirs = replace_with_directory(&root.path().join("new"));
    mirror.roll_back().unwrap();
    assert!(theirs.exists());
}

#[test]
fn rollback_keeps_the_mode_of_another_file() {
    let (root, mut mirror) = committed(&["a"]);
    let (ours, theirs) = (root.path().join("a"), root.path().join("theirs"));
    fs::set_permissions(&ours, PermissionsExt::from_mode(0o644)).unwrap();
    apply(&mut mirror, &["a"]).unwrap();
    fs::write(&theirs, "theirs").unwrap();
    fs::set_permissions(&theirs, PermissionsExt::from_mode(0o400)).unwrap();
    fs::rename(&theirs, &ours).unwrap();
    mirror.roll_back().unwrap();
    assert_eq!(fs::metadata(&ours).unwrap().mode() & 0o777, 0o400);
}

#[test]
fn file_that_appears_after_the_plan_stays() {
    let (root, Mirror { state, manifest, mode, .. }) = committed(&["a"]);
    let (tree, theirs) = (Tree::new(&snapshot(&["a", "new"]).keys), root.path().join("new"));
    let mut plan = Plan::new(&state, &manifest.unwrap(), &tree, &Origin::default(), mode).unwrap();
    fs::write(&theirs, "theirs").unwrap();
    journal::apply(&state, plan.steps, &tree, &mut plan.next, &CancellationToken::new()).unwrap();
    assert_eq!(fs::read(&theirs).unwrap(), b"theirs");
    assert!(journal::finish(&state).unwrap());
    assert_eq!(fs::read(&theirs).unwrap(), b"theirs");
}

/// Each change runs the check and the command again.
#[test]
fn blocked_or_reserved_key_is_no_change() {
    let (root, mut mirror) = committed(&["a"]);
    fs::create_dir(root.path().join("directory")).unwrap();
    fs::write(root.path().join("file"), "theirs").unwrap();
    for name in ["directory", "file/b", ".raftkv/b", "d/.RAFTKV/b"] {
        let outcome = apply(&mut mirror, &["a", name]).unwrap();
        assert!(
            matches!(outcome, Outcome::Applied { has_changed: false, counts: Counts { skipped: 1, .. } }),
            "{name}"
        );
    }
}

#[test]
fn first_start_refuses_a_directory_without_keys() {
    let root = TempDir::new().unwrap();
    fs::create_dir(root.path().join("theirs")).unwrap();
    let mut mirror = Mirror::open(root.path(), "600".parse().unwrap()).unwrap();
    assert!(matches!(apply(&mut mirror, &["a"]), Err(Error::OtherContent(_))));
}

#[test]
fn replaced_root_is_checked_like_a_new_one() {
    let (root, mut mirror) = committed(&["a"]);
    let aside = TempDir::new().unwrap();
    fs::rename(&root, aside.path().join("old")).unwrap();
    fs::create_dir(&root).unwrap();
    fs::write(root.path().join("a"), "theirs").unwrap();
    assert!(matches!(apply(&mut mirror, &["a"]), Err(Error::OtherContent(_))));
    assert_eq!(fs::read(root.path().join("a")).unwrap(), b"theirs");
}

#[test]
fn unchecked_new_file_is_not_whole() {
    let (_root, mut mirror) = committed(&["a"]);
    apply(&mut mirror, &["a", "new"]).unwrap();
    assert!(!mirror.is_whole().unwrap());
    mirror.commit().unwrap();
    assert!(mirror.is_whole().unwrap());
}
