//! Files and their markers in a directory.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use futures_util::{TryStreamExt, stream};

use super::*;
use crate::files::file::{FileCondition, subject_of};
use crate::{Damage, ListedFile};

async fn listed(files: &Files) -> Vec<ListedFile> {
    files.scan().hours().try_concat().await.unwrap()
}

#[tokio::test]
async fn markers_show_what_has_happened_to_a_file() {
    let files = Files::new();
    let name = Files::new().backup(10);
    let checksum = files.target.put(name, 0, stream::iter([Ok(Bytes::from("content"))])).await.unwrap();
    let condition = async || listed(&files).await[0].condition;
    assert_eq!((listed(&files).await[0].checksum, condition().await), (Some(checksum), FileCondition::Usable));
    files.target.add_marker(name, Marker::Corrupt).await.unwrap();
    assert_eq!(condition().await, FileCondition::Damaged(Damage::Corrupt));
    files.write(name, "cut");
    assert_eq!(condition().await, FileCondition::Damaged(Damage::WrongSize));
    files.remove(name);
    assert_eq!(condition().await, FileCondition::Absent);
    files.target.delete(listed(&files).await[0]).await.unwrap();
    assert_eq!(listed(&files).await, []);

    files.write(format!("{name}.partial"), "");
    assert_eq!(condition().await, FileCondition::Unfinished);
    // A copy that receives no deletions has the file, and all that earlier attempts have left.
    files.add_backup(name);
    files.target.add_marker(name, Marker::Checksum(checksum)).await.unwrap();
    assert_eq!(files.plan_newest().await.unwrap(), [10]);
    files.target.discard(name).await.unwrap();
    assert_eq!(condition().await, FileCondition::Usable);
}

#[tokio::test]
async fn backup_never_appears_without_its_checksum() {
    let files = Files::new();
    let name = Files::new().backup(10);
    let content = Bytes::from("content");
    let marker = Marker::Checksum(Checksum::of(std::slice::from_ref(&content))).path(name);
    files.write(format!("{marker}/obstacle"), "");
    assert!(files.target.put(name, 0, stream::iter([Ok(content)])).await.is_err());
    assert_eq!(files.target.size(name).await.unwrap(), None);
}

#[tokio::test]
async fn subdirectory_comes_and_goes_with_its_files() {
    let files = Files::new();
    let names = Files { timeline: TimelineId(7), ..Files::new() }.archives(1..=3);
    for &name in &names {
        files.target.put(name, 0, stream::empty()).await.unwrap();
        assert_eq!(FileName::from_url(&files.target.url_of(name)), Some(name));
    }
    let entries = || files.directory.path().read_dir().unwrap().count();
    for file in listed(&files).await {
        assert_eq!(entries(), 1);
        files.target.delete(file).await.unwrap();
    }
    assert_eq!(entries(), 0);
}

#[tokio::test]
async fn clusters_are_found_among_other_files() {
    let files = Files::new();
    files.archives(1..=9);
    let others = [1, u64::MAX].map(|id| ClusterId::new(id).unwrap());
    for cluster_id in others {
        files.add_backup(FileName { cluster_id, ..Files::new().backup(10) });
    }
    files.write(format!("{}.partial", Files::new().backup(0)), "");
    files.write("raftkv-backups.txt", "");
    files.write(format!("raftkv-dev/{}", Files::new().backup(10)), "");
    assert_eq!(files.target.clusters().await.unwrap(), [others[0], cluster_id(), others[1]]);
    assert_eq!(listed(&files).await.len(), 9);
    assert_fails(files.plan_newest().await, format!("--timeline {}-00000000", others[1]));
}

#[tokio::test]
async fn vanished_directory_is_unreachable_at_first() {
    let files = Files::new();
    let name = files.backup(10);
    assert_eq!(files.target.size(name).await.unwrap(), Some(6));
    fs::remove_dir_all(&files.directory).unwrap();
    assert!(files.target.size(name).await.is_err() && files.scan().list(Some).await.is_err());
    assert!(files.target.add_marker(name, Marker::Corrupt).await.is_err());

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(20)).await;
    tokio::time::resume();
    assert_eq!(files.target.size(name).await.unwrap(), None);
    files.target.add_marker(name, Marker::Corrupt).await.unwrap();
}

#[tokio::test]
async fn links_are_followed_and_broken_ones_reported() {
    let (files, elsewhere) = (Files::new(), TempDir::new().unwrap());
    files.backup(1);
    let newest = files.archives(1..=3)[1];
    let replace_with_link = |path: &Path, name: &str| {
        fs::rename(path, elsewhere.path().join(name)).unwrap();
        symlink(elsewhere.path().join(name), path).unwrap();
    };
    let path = files.directory.path().join(newest.to_string());
    replace_with_link(&path, "file");
    replace_with_link(path.parent().unwrap(), "hour");
    assert_eq!(files.plan_newest().await.unwrap(), [1, 2, 3]);

    fs::remove_file(elsewhere.path().join("file")).unwrap();
    assert_fails(files.plan_newest().await, newest);
    files.target.delete_path(&newest.to_string()).await.unwrap();
    fs::remove_dir_all(elsewhere.path().join("hour")).unwrap();
    assert_fails(files.plan_newest().await, "is broken");
}

/// S3 lists all objects under a prefix, and a deletion must tell them apart.
#[test]
fn copy_in_a_subdirectory_is_no_file_of_the_target() {
    let name = Files::new().backup(10);
    for path in [name.to_string(), Marker::Corrupt.path(name), name.file_name()] {
        assert_eq!(subject_of(&path), Some(name), "{path}");
        assert_eq!(subject_of(&format!("raftkv-{}-keep/{path}", cluster_id())), None, "{path}");
    }
}
