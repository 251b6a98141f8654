//! Targets with two histories of one cluster.

use super::*;
use crate::listing::timeline::{Claim, Head, Timeline, Timelines, Tokens};

const FIRST: TimelineId = TimelineId(0);
const SECOND: TimelineId = TimelineId(7);

pub fn claim(timeline: Timeline, renewed: u64) -> Claim {
    Claim { timeline, token: Tokens::default().issue(0), renewed, oldest: None, newest_since: Time(0) }
}

/// Returns a target whose first timeline goes from minute 10 to 14. A copy from minute 11 starts the
/// second at minute 20, with the sequence number 5.
async fn with_copy(first_renewed: u64) -> (Files, Vec<Name>) {
    let mut files = Files::new();
    files.backup(10);
    files.archives(10..=14);
    files.backup(14);
    files.timeline = SECOND;
    let changed = JournalPosition { revision: 12, index: 12, ..at(21) };
    let start = JournalPosition { revision: 11, index: 11, ..at(20) };
    let names = vec![files.backup_of(start, 20), files.archive(start, changed, None)];
    let second = Timeline::default().branch(Head { id: FIRST, archive_index: 11, backup_index: 10 }, SECOND, 5);
    let mut timelines = Timelines::default();
    for (timeline, renewed) in [(Timeline::default(), 1), (second, 5), (Timeline::default(), first_renewed)] {
        timelines.set(claim(timeline, renewed));
    }
    timelines.write(&files.target, cluster_id()).await.unwrap();
    (files, names)
}

#[tokio::test]
async fn timeline_that_ended_first_needs_no_question() {
    let (files, _) = with_copy(4).await;
    assert_eq!(files.plan_newest().await.unwrap(), [11, 12]);
    assert_eq!(files.plan_revision(11).await.unwrap(), [10, 11]);
    assert_fails(files.plan_revision(13).await, "does not cover");
    assert_eq!(files.plan_before(13).await.unwrap(), [10, 11, 12, 13]);
}

#[tokio::test]
async fn concurrent_timelines_need_the_flag() {
    let (files, second_files) = with_copy(6).await;
    // Either cluster may have written it.
    let manual = files.manual(30);
    let all = crate::Catalog::open(&files.target, cluster_id()).await.unwrap();
    assert_eq!(all.manual_backup_outside(&all.select(FIRST).await.unwrap()), Some(manual));
    assert_fails(files.plan_newest().await, "--timeline 00000000   1970-01-01T00:14:00.000Z, 6 B, revision 14");
    assert_fails(files.plan_before(11).await, "--timeline 00000007   1970-01-01T00:21:00.000Z, 6 B, revision 12");
    let plan = async |id| files.plan(Fetch { timeline: Some(id), ..files.fetch(None) }).await;
    assert_eq!((plan(FIRST).await.unwrap(), plan(SECOND).await.unwrap()), (vec![14], vec![11, 12]));
    assert_fails(plan(TimelineId(8)).await, "no backups of timeline 00000008");

    second_files.iter().for_each(|name| files.remove(name));
    assert_eq!(files.plan_newest().await.unwrap(), [14]);
}

#[tokio::test]
async fn timelines_without_claims_need_the_flag() {
    let (files, _) = with_copy(4).await;
    files.write(format!("raftkv-{}.timelines", cluster_id()), "{corrupt");
    assert_fails(files.plan_newest().await, "has 2 histories");
}

#[tokio::test]
async fn shared_past_stays_while_a_timeline_retains_it() {
    let (files, second_files) = with_copy(6).await;
    let mut timelines = Timelines::read(&files.target, cluster_id()).await.unwrap();
    let [shared, own] = [10, 14].map(|minute| Files::new().backup(minute));
    for (oldest, is_retained) in [(shared, true), (second_files[0], false)] {
        timelines.set(Claim { oldest: Some(oldest.to_string()), ..timelines.get(SECOND).unwrap().clone() });
        assert_eq!([shared, own].map(|name| timelines.is_inherited(&name)), [is_retained, false]);
    }
}

#[test]
fn only_the_token_of_a_copy_is_foreign() {
    let mut original = Tokens::default();
    let first = original.issue(1);
    assert!(Tokens::default().is_foreign(first));
    let mut copy = original.clone();
    let [own, other] = [original.issue(2), copy.issue(3)];
    assert!(original.is_foreign(other) && copy.is_foreign(own));
    for nonce in 0..20 {
        assert!(!original.is_foreign(first) && !original.is_foreign(own));
        assert_eq!(original.is_foreign(other), nonce < 8);
        assert!(copy.is_foreign(original.issue(nonce)));
    }
}
