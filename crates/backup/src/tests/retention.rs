//! Which files expire, and how much space the log reserves.

use std::time::Duration;

use super::*;
use crate::BackupPolicy;
use crate::storage::room::{DiskAmount, Room};
use crate::writing::retention::{BackupReceipt, Retention};

const POLICY: BackupPolicy = BackupPolicy { retention: Duration::from_millis(100 * MINUTE), allows_plaintext: false };

/// Returns a target with backups at the minutes 10, 20 and 30, and their receipts.
fn filled() -> (Files, Vec<BackupReceipt>) {
    let files = Files::new();
    files.archives([10, 15, 25, 35]);
    let mut receipts = Vec::new();
    for (state, minute) in [(10, 10), (15, 20), (25, 30)] {
        BackupReceipt::append(&mut receipts, files.backup_of(at(state), minute), minute * MINUTE, &POLICY);
    }
    (files, receipts)
}

async fn expired(files: &Files, unix_minute: u64, clock_minute: u64) -> Vec<u64> {
    let listing = files.listing().await;
    let retention = Retention::new(&listing, [TimelineId::default()].into());
    let (_, mut receipts) = filled();
    let kept = retention.expire(&mut receipts, &POLICY, Time(unix_minute * MINUTE), clock_minute * MINUTE);
    kept.into_iter().flat_map(|kept| retention.files_before(kept)).map(|run| run.first.index).collect()
}

#[tokio::test]
async fn file_expires_only_if_both_clocks_agree() {
    let (files, _) = filled();
    assert!(expired(&files, 999, 119).await.is_empty());
    assert!(expired(&files, 119, 999).await.is_empty());
    assert_eq!(expired(&files, 120, 120).await, [10, 15]);
    assert_eq!(expired(&files, 999, 999).await, [10, 20, 15, 25]);
}

#[tokio::test]
async fn foreign_backup_causes_no_deletion() {
    let (files, _) = filled();
    files.backup(16);
    files.backup(59);
    assert!(expired(&files, 119, 119).await.is_empty());
    assert_eq!(expired(&files, 120, 120).await, [10, 16, 15]);
}

#[tokio::test]
async fn lost_backup_keeps_its_predecessor() {
    let (files, receipts) = filled();
    files.remove(receipts[1].name().unwrap());
    assert!(expired(&files, 125, 125).await.is_empty());
}

#[tokio::test]
async fn receipt_without_its_backup_is_skipped() {
    let (files, mut receipts) = filled();
    let names = Vec::from_iter(receipts.iter().map(|receipt| receipt.name().unwrap()));
    files.remove(names[2]);
    let listing = files.listing().await;
    let retention = Retention::new(&listing, [TimelineId::default()].into());
    assert_eq!(retention.expire(&mut receipts, &POLICY, Time(999 * MINUTE), 999 * MINUTE), Some(names[1]));
    assert_eq!(Vec::from_iter(receipts.iter().filter_map(BackupReceipt::name)), names[1..]);
}

#[tokio::test]
async fn leftovers_expire_and_other_timelines_stay() {
    let (mut files, _) = filled();
    files.write(files.backup(1), "");
    files.write(format!("{}.partial", Files::new().backup(2)), "");
    files.remove(files.backup(3));
    files.archives([3, 4]);
    files.archives([10, 16]);
    files.write(files.backup(25), "");
    files.manual(5);
    files.timeline = TimelineId(7);
    files.backup(6);
    files.archives([6, 7]);
    assert_eq!(expired(&files, 120, 120).await, [10, 1, 2, 3, 4, 15, 16]);
}

#[test]
fn log_reserves_bytes_and_inodes() {
    let space = |mebibytes: u64, files| DiskAmount { bytes: mebibytes << 20, files };
    let room = Room::shared(space(170, 45), 160 << 20);
    assert_eq!(room.reserved, space(160, 42));
    assert_eq!((room.shortage(space(10, 3)), room.shortage(space(11, 5))), (space(0, 0), space(1, 2)));
}

#[test]
fn receipts_stay_few_and_evenly_spaced() {
    let backup = Files::new().backup(10);
    let mut receipts = Vec::new();
    for step in 0..1000 {
        BackupReceipt::append(&mut receipts, backup, step * MINUTE / 10, &POLICY);
    }
    let times = Vec::from_iter(receipts.iter().map(|receipt| json!(receipt)["clock_millis"].as_u64().unwrap()));
    assert!(times.len() < 60 && times[0] == 0, "{times:?}");
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= 100 * MINUTE / 32));
}
