//! Targets with two timelines of one cluster.

use super::*;
use crate::listing::timeline::{Head, Timeline, TimelineClaim, Timelines, WriterTokens};
use crate::{delete_timeline, timelines};

const FIRST: TimelineId = TimelineId(0);
const SECOND: TimelineId = TimelineId(7);

pub fn claim(timeline: Timeline, renewed: u64) -> TimelineClaim {
    TimelineClaim {
        timeline,
        token: WriterTokens::default().issue(0),
        renewed,
        oldest: None,
        newest_since: Time(0),
        machines: vec![format!("kv{renewed}")],
        last_write: None,
        is_deleted: false,
    }
}

/// Returns a target whose first timeline goes from minute 10 to 14. A copy from minute 11 starts the
/// second at minute 20, with the sequence number 5.
async fn with_copy(first_renewed: u64) -> (Files, Vec<FileName>) {
    let mut files = Files::new();
    files.backup(10);
    files.archives(10..=14);
    files.backup(14);
    files.timeline = SECOND;
    let changed = JournalPosition { revision: 12, index: 12, ..at(21) };
    let start = JournalPosition { revision: 11, index: 11, ..at(20) };
    let names = vec![files.backup_of(start, 20), files.archive(start, changed, None)];
    let second = Timeline::default().branch(Head { id: FIRST, archive_index: 11, backup_index: 10 }, SECOND);
    let mut timelines = Timelines::default();
    for (timeline, renewed) in [(Timeline::default(), 1), (second, 5), (Timeline::default(), first_renewed)] {
        timelines.set(claim(timeline, renewed));
    }
    timelines.write(&files.target, cluster_id()).await.unwrap();
    (files, names)
}

fn id(timeline: TimelineId) -> ClusterTimeline {
    ClusterTimeline::new(cluster_id(), timeline)
}

#[tokio::test]
async fn several_timelines_always_need_the_flag() {
    let (files, _) = with_copy(4).await;
    let list = "

  --timeline 00000000000000aa-00000000
      machines    kv4
      time span   1970-01-01T00:10:00.000Z to 1970-01-01T00:14:00.000Z
      keys        14
      last write  1970-01-01T00:14:00.000Z (revision 14)

  --timeline 00000000000000aa-00000007
      machines    kv5
      time span   1970-01-01T00:10:00.000Z to 1970-01-01T00:21:00.000Z
      keys        12
      last write  1970-01-01T00:21:00.000Z (revision 12)";
    assert_fails(files.plan_newest().await, list);
    assert_fails(files.plan_before(13).await, list);
    let plan = async |id, until| files.plan(Fetch { timeline: Some(id), ..files.fetch(until) }).await;
    assert_fails(plan(ClusterTimeline { timeline: None, ..id(FIRST) }, None).await, list);
    assert_fails(plan(id(TimelineId(8)), None).await, list);

    files.manual(30);
    assert_eq!(plan(id(FIRST), None).await.unwrap(), [30]);
    assert_eq!(plan(id(SECOND), None).await.unwrap(), [11, 12]);
    assert_eq!(plan(id(SECOND), Some(Moment::Revision(11))).await.unwrap(), [10, 11]);
    assert_fails(plan(id(SECOND), Some(Moment::Revision(13))).await, "does not cover");
}

#[tokio::test]
async fn rollback_between_manual_backups_is_no_guess() {
    let files = Files::new();
    let earlier = files.manual(30);
    files.add_backup(FileName { revision: 5, ..Files::new().manual(40) });
    assert_fails(files.plan_newest().await, format!("{earlier}, which has writes"));
    assert_fails(files.plan_before(35).await, "only the time at which it was taken");
    assert_eq!(files.plan_revision(30).await.unwrap(), [30]);
}

#[tokio::test(start_paused = true)]
async fn deletion_keeps_only_what_another_timeline_needs() {
    let (files, _) = with_copy(4).await;
    let delete = async |timeline| {
        let timeline = timelines::choose(&files.target, Some(id(timeline))).await.unwrap();
        delete_timeline(&timeline, drop).await.map(|deleted| (deleted.files, deleted.shared_files)).unwrap()
    };
    assert_eq!(delete(FIRST).await, (5, 3));
    assert_eq!(files.plan_revision(11).await.unwrap(), [10, 11]);

    // Files that come back count again.
    files.add_backup(Files::new().backup(14));
    assert_fails(files.plan_newest().await, "backups of 2 timelines");
    assert_eq!(delete(FIRST).await, (2, 3));
    assert_eq!(delete(SECOND).await, (6, 0));
    assert_eq!(files.directory.path().read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn old_timeline_is_found_without_a_live_claim() {
    let (files, _) = with_copy(4).await;
    files.backup(9000);
    let stored = Timelines::read(&files.target, cluster_id()).await.unwrap();
    let current = TimelineClaim { newest_since: Time(9000 * MINUTE), ..stored.get(SECOND).unwrap().clone() };
    let deleted = TimelineClaim { is_deleted: true, ..claim(Timeline::default(), 1) };
    for claims in [vec![current.clone()], vec![current, deleted]] {
        Timelines { claims }.write(&files.target, cluster_id()).await.unwrap();
        assert_fails(files.plan_newest().await, "backups of 2 timelines");
    }
}

#[tokio::test]
async fn flat_copy_of_an_idle_cluster_has_its_archive_in_earlier_hours() {
    let files = Files::new();
    files.backup(10);
    let archives = files.archives(10..=12);
    files.backup_of(at(12), 9000);
    let root = files.directory.path();
    for hour in Vec::from_iter(root.read_dir().unwrap()) {
        for file in hour.unwrap().path().read_dir().unwrap().map(Result::unwrap) {
            fs::rename(file.path(), root.join(file.file_name())).unwrap();
        }
    }
    let claims = vec![TimelineClaim { newest_since: Time(9000 * MINUTE), ..claim(Timeline::default(), 1) }];
    Timelines { claims }.write(&files.target, cluster_id()).await.unwrap();
    assert_eq!(files.plan_newest().await.unwrap(), [12]);

    for name in archives {
        files.remove(name.file_name());
    }
    assert_fails(files.plan_newest().await, "no archive files");
}

#[tokio::test]
async fn timelines_without_claims_need_the_flag() {
    let (files, _) = with_copy(4).await;
    files.write(format!("raftkv-{}.timelines", cluster_id()), "{corrupt");
    assert_fails(files.plan_newest().await, "backups of 2 timelines");
}

#[tokio::test]
async fn shared_past_stays_while_a_timeline_retains_it() {
    let (files, second_files) = with_copy(6).await;
    let mut timelines = Timelines::read(&files.target, cluster_id()).await.unwrap();
    let [shared, own] = [10, 14].map(|minute| Files::new().backup(minute));
    for (oldest, is_retained) in [(shared, true), (second_files[0], false)] {
        timelines.set(TimelineClaim { oldest: Some(oldest.to_string()), ..timelines.get(SECOND).unwrap().clone() });
        assert_eq!([shared, own].map(|name| timelines.is_inherited(&name)), [is_retained, false]);
        assert!(timelines.is_inherited(&Files::new().manual(5)));
    }
}

#[test]
fn only_the_token_of_a_copy_is_foreign() {
    let mut original = WriterTokens::default();
    let first = original.issue(1);
    assert!(WriterTokens::default().is_foreign(first));
    let mut copy = original.clone();
    let [own, other] = [original.issue(2), copy.issue(3)];
    assert!(original.is_foreign(other) && copy.is_foreign(own));
    for nonce in 0..20 {
        assert!(!original.is_foreign(first) && !original.is_foreign(own));
        assert_eq!(original.is_foreign(other), nonce < 8);
        assert!(copy.is_foreign(original.issue(nonce)));
    }
}
