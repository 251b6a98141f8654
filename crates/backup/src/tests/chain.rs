//! The chain that the names form, and its runs.

use super::*;
use crate::listing::file_run::FileRun;

fn bounds(runs: impl IntoIterator<Item = FileRun>) -> Vec<(u64, u64)> {
    runs.into_iter().map(|run| (run.first.index, run.last.name.index)).collect()
}

#[tokio::test]
async fn moment_in_a_gap_has_no_backup() {
    let files = Files::new();
    files.backup(10);
    files.archives([10, 12]);
    files.backup_of(at(12), 20);
    files.backup(30);
    files.manual(31);
    files.archives([30, 32]);
    let listing = files.listing().await;
    let base = |minute| Some(listing.base(Some(Moment::UnixMillis(minute * MINUTE)))?.index);
    let bases = [9, 10, 15, 20, 25, 31, 32, 33].map(base);
    assert_eq!(bases, [None, Some(10), Some(10), Some(10), None, Some(30), Some(30), None]);
    assert_eq!((listing.base(None).unwrap().index, listing.orphans().count()), (30, 0));
}

/// The first leader has uploaded the file from 10 to 11, and failed before it could record that.
#[tokio::test]
async fn chain_follows_the_branch_that_ends_later() {
    let files = Files::new();
    let backup = files.backup(10);
    files.archives([10, 11]);
    files.archives([10, 12, 13]);
    files.archives([14, 15]);
    let listing = files.listing().await;
    assert_eq!(bounds(listing.chain(&backup)), [(12, 12), (13, 13)]);
    assert_eq!(bounds(listing.orphans().copied()), [(15, 15)]);
    for run in &listing.archives {
        let is_linked = run.first.index < 15;
        assert_eq!(listing.leads_to(&[backup], run.hash().unwrap()), is_linked);
        assert_eq!(listing.chain_to(*run).map(|(base, _)| base), is_linked.then_some(backup));
    }
    assert!(listing.leads_to(&[backup], backup.hash().unwrap()));
}

/// A copy has made fewer changes, and its upload has landed on the original's timeline.
#[tokio::test]
async fn shorter_branch_with_a_later_time_is_noticed() {
    let files = Files::new();
    files.backup(10);
    files.archives([10, 11]);
    files.archives([10, 20]);
    assert_eq!(files.listing().await.later_branch(), None);
    let other = files.archive(at(10), JournalPosition { unix_millis: 30 * MINUTE, ..at(12) }, None);
    assert_eq!(files.listing().await.later_branch(), Some(other));
}

#[tokio::test]
async fn files_after_a_rollback_sort_last() {
    let files = Files::new();
    files.backup(10);
    files.archives([10, 30]);
    files.backup_of(at(11), 30);
    files.archives([11, 12, 13]);
    assert_eq!(bounds(files.listing().await.archives_in_order()), [(30, 30), (12, 12), (13, 13)]);
}

#[tokio::test]
async fn run_ends_at_backup_branch_damage_and_hour() {
    let files = Files::new();
    let backup = files.backup(40);
    let names = files.archives(40..=75);
    files.backup(45);
    files.archive(at(50), JournalPosition { log_hash: 0, ..at(51) }, None);
    let listing = files.listing().await;
    let chain = Vec::from_iter(listing.chain(&backup));
    assert!(chain.len() <= 7, "{:?}", bounds(chain));
    assert_eq!(bounds(chain.clone())[..2], [(41, 45), (46, 50)]);
    assert!(bounds(chain.clone()).ends_with(&[(59, 59), (60, 74), (75, 75)]));
    let found = files.scan().files_of(&chain).await.unwrap();
    assert_eq!(Vec::from_iter(found.iter().map(|file| file.name)), names);
    assert_eq!(chain[0].files, 5);

    names[24..27].iter().for_each(|name| files.write(name, ""));
    assert_eq!(bounds(files.listing().await.damaged), [(65, 67)]);
    files.remove(names[2]);
    assert!(files.scan().files_of(&chain).await.is_err());
}

/// The clock was hours ahead or behind for one backup.
#[tokio::test]
async fn backup_from_another_hour_splits_a_run() {
    for minute in [10, 600] {
        let files = Files::new();
        files.archives(130..=140);
        let name = FileName::new(
            cluster_id(),
            Time(minute * MINUTE),
            135,
            135,
            FileKind::Scheduled { hash: Hash::of(at(135)) },
        );
        let backup = files.add_backup(name);
        assert_eq!(bounds(files.listing().await.chain(&backup)), [(136, 139), (140, 140)]);
    }
}

#[tokio::test]
async fn ordinary_target_is_listed_once() {
    let files = Files::new();
    files.archives(55..=65);
    files.backup(55);
    files.backup_of(at(59), 60);
    let mut listed = 0;
    let count = |file| {
        listed += 1;
        Some(file)
    };
    files.scan().list(count).await.unwrap();
    assert_eq!(listed, 12);
}

#[tokio::test]
async fn archive_is_ahead_only_of_a_copy() {
    let files = Files::new();
    files.backup(10);
    files.archives(10..=14);
    for (released, revision, backup_index, is_ahead, story) in [
        (14, 14, 10, false, "all changes are archived"),
        (13, 15, 10, false, "the last leader died before its release"),
        (13, 13, 10, true, "a copy lacks the last change"),
        (13, 13, 50, true, "the same, after a rollback has raised the backup's index"),
        (12, 99, 10, true, "a copy has made many changes of its own"),
        (10, 99, 10, true, "an older copy has done so"),
        (5, 5, 1, true, "the files of a copy have expired"),
        (5, 5, 14, false, "a backup has already ended the rollback"),
    ] {
        let archived = Hash::of(at(released));
        let listing = files.scan().list_split(&[archived], Some).await.unwrap();
        assert_eq!(listing.is_ahead_of(archived, revision, backup_index), is_ahead, "{story}");
    }
}
