//! Tests a command that takes long to apply.

use super::*;

/// The followers respond to every message, but none of them has applied the command.
#[tokio::test(start_paused = true)]
async fn long_command_moves_no_leader() {
    let node = TestNode::start(&MemoryDisk::new(), 3, SnapshotPolicy::default());
    node.lead().await;
    // The command takes twice this time.
    blocking::in_place_with_delay(|| 2 * REQUEST_TIMEOUT);
    let handle = node.handle.clone();
    let write = tokio::spawn(async move { handle.write(LONG_COMMAND).await });

    for second in 1..=9 {
        for _ in 0..10 {
            sleep(TICK).await;
            // A leader accepts no writes during a transfer.
            assert_eq!(node.forward_writes(vec![forwarded_write()]).await, [], "second {second}");
        }
        match second {
            ..=4 => assert_eq!(node.symptoms().await, []),
            5..=6 => {}
            7.. => assert_eq!(node.symptoms().await, [Symptom::HungService]),
        }
    }

    write.await.unwrap().unwrap();
    sleep(11 * TICK).await;
    assert_eq!(node.symptoms().await, []);
}

fn forwarded_write() -> (RequestId, Bytes) {
    (RequestId { node: MemberId(2), boot: 1, counter: 1 }, Bytes::from_static(b"x"))
}
