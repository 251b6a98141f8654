//! Commit notifications for followers with watchers.

use super::*;

#[tokio::test(start_paused = true)]
async fn follower_reports_whether_it_has_watchers() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    let mut leader = Leader::of(&node);
    leader.commit();
    sleep(TICK).await;
    for (has_watchers, context) in [(true, "w"), (false, "")] {
        internal::report_watchers(&node.handle, has_watchers);
        leader.resend_last();
        sleep(TICK).await;
        let response = node.others.state().last_sent.take().unwrap();
        assert_eq!((response.msg_type, response.context), (MessageType::MsgAppendResponse, context.into()));
    }
}

#[tokio::test(start_paused = true)]
async fn commit_is_sent_at_once_only_for_watchers() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    // The writes fall between two heartbeats.
    sleep(TICK / 4).await;
    let is_sent_at_once = async || {
        sleep(20 * TICK).await;
        node.handle.write(Bytes::from_static(b"x")).await.unwrap();
        sleep(Duration::from_millis(1)).await;
        let commit = node.status().await.commit;
        node.others.state().last_sent.take().unwrap().commit == commit
    };
    for has_watchers in [false, true, false, true] {
        node.others.state().watched = BTreeSet::from_iter(has_watchers.then_some(2));
        assert_eq!(is_sent_at_once().await, has_watchers);
    }
    node.others.state().up.remove(&2);
    assert!(!is_sent_at_once().await, "the follower with watchers is down");
}
