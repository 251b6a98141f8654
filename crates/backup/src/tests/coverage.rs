//! The spans and the gaps of a target, and how the record keeps them.

use super::timelines::claim;
use super::*;
use crate::listing::timeline::{Timeline, TimelineClaim, Timelines};
use crate::writing::status::{StatusRecord, WrittenFile};
use crate::{Coverage, Damage, DamagedFiles, Gap, RestorePoint, Span};

fn point(minute: u64) -> RestorePoint {
    RestorePoint { revision: minute, time: Time(minute * MINUTE) }
}

/// The minute 0 stands for an unknown start, or for an open end.
fn gap(after: u64, until: u64) -> Gap {
    let known = |minute| (minute > 0).then(|| point(minute));
    Gap { after: known(after), until: known(until), reason: "a test".to_owned().into() }
}

fn minutes_of_spans(spans: &[Span]) -> Vec<(u64, u64)> {
    spans.iter().map(|span| (span.from.revision, span.to.revision)).collect()
}

fn minutes_of_gaps(gaps: &[Gap]) -> Vec<(u64, u64)> {
    let minute = |point: Option<RestorePoint>| point.map_or(0, |point| point.revision);
    gaps.iter().map(|gap| (minute(gap.after), minute(gap.until))).collect()
}

/// Returns a target from minute 55 to 67, with three backups.
fn filled() -> (Files, Vec<FileName>) {
    let files = Files::new();
    let mut names = Vec::from([55, 59, 64].map(|minute| files.backup(minute)));
    names.extend(files.archives(55..=67));
    (files, names)
}

#[tokio::test]
async fn spans_are_exactly_the_moments_that_restore() {
    for seed in 0..25 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (files, mut names) = filled();
        rng.shuffle(&mut names);
        for name in &names[..rng.usize(..4)] {
            match rng.u8(..3) {
                0 => files.remove(name),
                1 => files.write(name, "cut"),
                _ => files.flip_bit(*name),
            }
        }
        let verification = files.fetch(None).verify_all(&files.location()).await.unwrap().unwrap();
        let Coverage { spans, gaps, .. } = verification.coverage;
        let minutes = minutes_of_spans(&spans);
        for minute in 55..=67 {
            let has_revision = minutes.iter().any(|(from, to)| (*from..=*to).contains(&minute));
            assert_eq!(files.plan_revision(minute).await.is_ok(), has_revision, "seed {seed}: {minute} {minutes:?}");
            let has_time = minutes.iter().any(|(from, to)| (from + 1..=*to).contains(&minute));
            assert_eq!(files.plan_before(minute).await.is_ok(), has_time, "seed {seed}: {minute} {minutes:?}");
        }
        assert_eq!(Span { from: point(55), to: spans.last().unwrap().to }.without(&gaps), spans, "seed {seed}");
        assert_eq!(files.plan_newest().await.is_err(), gaps.last().is_some_and(Gap::is_open), "seed {seed}");
    }
}

#[tokio::test]
async fn gap_names_the_file_that_causes_it() {
    let (files, names) = filled();
    let archive = |minute: usize| names[minute - 53];
    files.write(names[0], "");
    files.remove(archive(61));
    files.write(archive(66), "");
    files.write(archive(67), "");
    let Coverage { spans, gaps, damaged } = Coverage::of(&files.listing().await, Some(names[0]));
    assert_eq!(minutes_of_spans(&spans), [(59, 60), (64, 65)]);
    assert_eq!(
        Vec::from_iter(gaps.iter().map(ToString::to_string)),
        [
            format!("gap before 1970-01-01T00:59:00.000Z (revision 59): {} was truncated or replaced", names[0]),
            format!("gap between {} and {}: the backup files for this period are missing", point(60), point(64)),
            format!("gap after {}: {} was truncated or replaced", point(65), archive(66)),
        ]
    );
    assert_eq!(damaged.len(), 3);
    assert_eq!(damaged[0].to_string(), format!("{} was truncated or replaced", names[0]));
    assert!(DamagedFiles { files: 2, ..damaged[0].clone() }.to_string().contains("the first of 2"));
}

#[tokio::test]
async fn expiring_files_are_no_gap_and_lost_ones_are() {
    let (files, names) = filled();
    files.remove(names[0]);
    files.write(names[4], "");
    let listing = files.listing().await;
    let spans = vec![Span { from: point(59), to: point(67) }];
    assert_eq!(Coverage::of(&listing, Some(names[1])), Coverage { spans, ..Coverage::default() });

    let later = Files::new();
    assert_eq!(Coverage::of(&later.listing().await, None), Coverage::default());
    assert_eq!(minutes_of_gaps(&Coverage::of(&later.listing().await, Some(names[0])).gaps), [(0, 0)]);
    later.backup(64);
    later.backup_of(at(64), 70);
    assert_eq!(minutes_of_gaps(&Coverage::of(&later.listing().await, Some(names[0])).gaps), [(0, 64)]);
}

#[tokio::test]
async fn replica_shows_what_its_expired_files_restore() {
    let (files, names) = filled();
    files.remove(names[4]);
    let claims = vec![TimelineClaim { oldest: Some(names[2].to_string()), ..claim(Timeline::default(), 1) }];
    Timelines { claims }.write(&files.target, cluster_id()).await.unwrap();
    let verification = files.fetch(None).verify_all(&files.location()).await.unwrap().unwrap();
    assert_eq!(minutes_of_spans(&verification.expired_spans), [(55, 56), (59, 64)]);
    assert_eq!(verification.coverage.gaps, []);
}

/// Returns the record of a cluster whose backups go from minute 1 to 1000.
fn record_with(gaps: &[Gap]) -> StatusRecord {
    let url = format!("/backups/{}", Files::new().backup(900));
    let last = json!({ "time": Time(0), "member": 1, "url": url, "size_bytes": 1, "revision": 900, "checksum": "" });
    let last = Some(serde_json::from_value::<WrittenFile>(last).unwrap());
    StatusRecord {
        last,
        gaps: gaps.to_vec(),
        oldest: Some(point(1)),
        newest: Some(point(1000)),
        ..StatusRecord::default()
    }
}

fn found(gaps: &[Gap]) -> Coverage {
    Coverage { spans: record_with(gaps).spans(), gaps: gaps.to_vec(), damaged: Vec::new() }
}

#[test]
fn check_reports_each_loss_once() {
    let mut record = record_with(&[]);
    for (gaps, losses, story) in [
        (vec![gap(10, 20)], 1, "a file is lost"),
        (vec![gap(10, 20)], 0, "nothing changes"),
        (vec![gap(5, 20)], 1, "an earlier file is lost"),
        (vec![gap(5, 30)], 1, "the next backup is lost"),
        (vec![gap(10, 20), gap(40, 50)], 1, "both are back, and another is lost"),
        (vec![], 0, "all files are back"),
        (vec![gap(990, 0)], 1, "the newest file is lost"),
    ] {
        assert_eq!(record.apply_check(&record.clone(), found(&gaps)).len(), losses, "{story}");
        assert_eq!((&record.gaps, record.spans()), (&gaps, found(&gaps).spans), "{story}");
    }
    assert_eq!(record.newest, Some(point(990)));

    for (name, files, losses) in [("a", 1, 1), ("a", 1, 0), ("a", 2, 1), ("a", 1, 0), ("b", 1, 1)] {
        let damaged = vec![DamagedFiles { name: name.to_owned(), damage: Damage::Corrupt, files }];
        assert_eq!(record.apply_check(&record.clone(), Coverage { damaged, ..found(&[]) }).len(), losses);
    }
}

#[test]
fn gap_from_during_a_check_stays() {
    let before = record_with(&[gap(10, 20)]);
    let mut record = before.clone();
    assert!(record.open_gap(None, "lost") && !record.open_gap(None, "again"));
    assert_eq!(record.spans(), []);
    record.close_gap(Files::new().backup(1010));
    assert!(record.apply_check(&before, found(&[gap(10, 20), gap(990, 0)])).is_empty());
    assert_eq!(minutes_of_spans(&record.spans()), [(1, 10), (20, 990), (1010, 1010)]);
}

#[tokio::test]
async fn check_keeps_the_reason_of_a_known_gap() {
    let files = Files::new();
    for minute in [10, 20, 30] {
        files.backup(minute);
    }
    let mut record = record_with(&[gap(0, 30)]);
    record.apply_check(&record.clone(), Coverage::of(&files.listing().await, None));
    assert_eq!(Vec::from_iter(record.gaps.iter().map(|gap| gap.reason.to_string() == "a test")), [false, true]);
}

#[test]
fn closest_gaps_merge_and_stay_known() {
    let mut gaps = Vec::from_iter((1..=17).map(|nth| gap(nth * 50, nth * 50 + if nth % 6 == 0 { 45 } else { 5 })));
    gaps.push(gap(856, 0));
    let mut record = record_with(&[]);
    assert_eq!(record.apply_check(&record.clone(), found(&gaps)).len(), 18);
    let merged = minutes_of_gaps(&record.gaps);
    assert!(merged.len() == 16 && [(300, 355), (600, 655), (856, 0)].iter().all(|gap| merged.contains(gap)));
    assert!(record.apply_check(&record.clone(), found(&gaps)).is_empty());
}
