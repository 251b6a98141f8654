//! Which files a restore lists and reads.

use std::pin::pin;

use futures_util::TryStreamExt;

use super::timelines::claim;
use super::*;
use crate::Catalog;
use crate::listing::timeline::{Timeline, TimelineClaim, Timelines};

const DAY_MINUTES: u64 = 24 * 60;

async fn announce_newest(files: &Files, minute: u64) {
    let claims = vec![TimelineClaim { newest_since: Time(minute * MINUTE), ..claim(Timeline::default(), 1) }];
    Timelines { claims }.write(&files.target, cluster_id()).await.unwrap();
}

#[tokio::test]
async fn restore_lists_old_files_only_if_it_needs_them() {
    let files = Files::new();
    let days = Vec::from_iter((1..=30).map(|day| day * DAY_MINUTES));
    let newest = days[29] + 300;
    files.archives(days.iter().copied().chain([newest]));
    for &minute in &days {
        files.backup(minute);
    }
    announce_newest(&files, newest).await;
    assert_eq!(Catalog::open(&files.target, cluster_id()).await.unwrap().listing.backups.len(), 1);
    assert_eq!(files.plan_newest().await.unwrap(), [days[29], newest]);
    assert_eq!(files.plan_revision(days[29]).await.unwrap(), days[28..]);
    assert_eq!(files.plan_before(days[1]).await.unwrap(), days[..2]);
    assert_fails(files.plan_revision(5).await, "its oldest restore point is 1970-01-02");
    assert_fails(files.plan_revision(newest + 1).await, "the backups have no later change");
}

/// Makes the directory of an hour a symbolic link to itself, so that each listing of it fails.
async fn forbid_listing(files: &Files, minute: u64) {
    let backup = files.target.url_of(Files::new().backup(minute));
    let (path, _) = backup.rsplit_once('/').unwrap();
    std::os::unix::fs::symlink(path, path).unwrap();
    assert!(files.scan().list(Some).await.is_err());
}

#[tokio::test]
async fn files_of_a_run_need_only_its_hour() {
    let files = Files::new();
    let names = files.archives(130..=135);
    let runs = files.listing().await.archives_in_order();
    forbid_listing(&files, 119).await;
    forbid_listing(&files, 180).await;
    let found = files.scan().files_of(&runs).await.unwrap();
    assert_eq!(Vec::from_iter(found.iter().map(|file| file.name)), names);
}

#[tokio::test]
async fn recent_history_lists_no_old_files() {
    let files = Files::new();
    let backup = files.backup(9000);
    files.archives(9000..=9002);
    announce_newest(&files, 9002).await;
    forbid_listing(&files, 10).await;
    let fetch =
        Fetch { timeline: Some(ClusterTimeline::new(cluster_id(), TimelineId::default())), ..files.fetch(None) };
    let location = files.location();
    let mut changes = pin!(fetch.changes(&location, Some(Moment::Revision(9000)), usize::MAX, &|_| true));
    // The history gets as far as loading the backup, which has no real content.
    let error = changes.try_next().await.err().unwrap().to_string();
    assert!(error.contains(&format!("{backup} is corrupt")), "{error}");
}

#[tokio::test]
async fn last_time_before_a_lost_file_is_restored() {
    let files = Files::new();
    files.backup(10);
    let lost = files.archives(10..=13)[1];
    files.remove(lost);
    let plan = async |millis| files.plan(files.fetch(Some(Moment::UnixMillis(millis)))).await;
    assert_eq!(plan(11 * MINUTE).await.unwrap(), [10, 11]);
    assert_fails(plan(11 * MINUTE + 1).await, format!("{lost} is missing"));
}

/// Changes to users do not raise the revision.
#[tokio::test]
async fn lost_file_without_a_new_revision_is_noticed() {
    let files = Files::new();
    files.backup(10);
    let [first, second] = [11, 12].map(|minute| JournalPosition { revision: 10, ..at(minute) });
    let lost = files.archive(at(10), first, None);
    files.archive(first, second, Some(lost));
    files.remove(lost);
    assert_fails(files.plan_newest().await, format!("{lost} is missing"));
}

#[tokio::test]
async fn restore_finds_a_file_from_a_clock_far_behind() {
    let files = Files::new();
    let behind = JournalPosition { unix_millis: MINUTE, ..at(9001) };
    files.backup(9000);
    files.archive(at(9000), behind, None);
    files.archive(behind, at(9002), None);
    announce_newest(&files, 9002).await;
    assert_eq!(files.plan_newest().await.unwrap(), [9000, 9001, 9002]);
}

#[tokio::test]
async fn restore_does_without_a_corrupt_backup() {
    let files = Files::new();
    let [first, second] = [10, 12].map(|minute| files.backup(minute));
    files.archives(10..=13);
    files.flip_bit(second);
    assert_eq!(files.plan_newest().await.unwrap(), [10, 11, 12, 13]);
    files.flip_bit(first);
    assert_fails(files.plan_revision(11).await, format!("{first} is corrupt"));

    // The operator has repaired it, and the leader has not noticed yet.
    files.write(Marker::Corrupt.path(second), "");
    files.flip_bit(second);
    assert_eq!(files.plan_newest().await.unwrap(), [12, 13]);
}

#[tokio::test]
async fn damaged_newest_file_never_means_an_older_state() {
    for has_checksums in [true, false] {
        let files = Files { has_checksums, ..Files::new() };
        files.backup(10);
        let names = files.archives(10..=13);
        files.flip_bit(names[2]);
        assert_fails(files.plan_newest().await, format!("{} is corrupt", names[2]));
        files.write(names[2], fs::read(files.target.url_of(names[1])).unwrap());
        assert_fails(files.plan_newest().await, names[2]);
        files.write(names[2], "");
        assert_fails(files.plan_newest().await, format!("{} was truncated", names[2]));
        assert_eq!(files.plan_before(12).await.unwrap(), [10, 11, 12]);
        files.remove(names[0]);
        assert_fails(files.plan_revision(12).await, format!("{} is missing", names[0]));

        let backup = files.backup(20);
        assert_eq!(files.plan_newest().await.unwrap(), [20]);
        files.remove(backup);
        assert!(files.plan_newest().await.is_err());
    }
}

#[tokio::test]
async fn inspect_counts_what_it_cannot_verify() {
    let files = Files::new();
    let name = FileName { is_encrypted: true, ..Files::new().backup(10) };
    files.add_backup(name);
    let verification = async || files.fetch(None).verify_all(&files.location()).await.unwrap().unwrap();
    let first = verification().await;
    assert!(first.newest.is_none() && first.coverage.damaged.is_empty());
    assert_eq!((first.files, first.size_bytes, first.unverified_files), (1, 6, 0));

    // These files have lost their checksum markers, and lack the format of their names, too.
    files.write(FileName { index: 11, ..name }, "not age");
    files.write(FileName { index: 12, is_encrypted: false, ..name }, "not a snapshot");
    let second = verification().await;
    assert_eq!((second.files, second.unverified_files, second.coverage.damaged.len()), (3, 1, 2));
}

/// Reading the start of a process's memory fails with EIO, as a bad sector does.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn unreadable_file_is_damaged_if_others_are_not() {
    use crate::Damage;
    use crate::reading::verify;

    let files = Files::new();
    let name = files.backup(10);
    let file = files.listing().await.backup(name);
    files.remove(name);
    std::os::unix::fs::symlink("/proc/self/mem", files.target.url_of(name)).unwrap();
    let find = async || verify::find_damage(&files.target, file, &Identities::default()).await;
    assert!(find().await.is_err());
    announce_newest(&files, 10).await;
    assert_eq!(find().await.unwrap(), Some(Damage::Corrupt));
}
