//! Checks that a retried write takes effect once, although a fault outlasts its stored result.

use std::time::Duration;

use futures_util::future::join;
use raftkv_store::testing::caller;
use raftkv_store::{Block, Consistency, Error, Op, Rejection};
use tokio::time::{Instant, sleep};

use crate::disk_stalls::{leader, put};
use crate::latency::round_trips::{check_cluster_with, service};
use crate::world::settings::Settings;
use crate::world::{Shared, lock};

/// Adds 1 to the counter. All calls have the same idempotency key.
async fn add(world: &Shared, at: u64) -> Result<(), Error> {
    let add = Block { then: vec![Op::Add { key: b"counter".into(), by: 1 }], ..Block::default() };
    service(world, at).session(&caller()).transact(vec![add], Some(b"once")).await?;
    Ok(())
}

async fn counter(world: &Shared, at: u64) -> Option<Vec<u8>> {
    let read = service(world, at).session(&caller()).get(b"counter", None, Consistency::Linearizable).await.unwrap();
    read.value.map(|entry| entry.value.to_vec())
}

/// Writes once per second, so that the store drops its expired results.
async fn keep_writing(world: &Shared, at: u64, seconds: u64) {
    for _ in 0..seconds {
        sleep(Duration::from_secs(1)).await;
        put(world, at).await.unwrap();
    }
}

async fn with_timeout(seconds: u64, check: impl AsyncFnOnce(&Shared)) {
    let request_timeout = Duration::from_secs(seconds);
    let settings =
        Settings { request_timeout, snapshot_count: u64::MAX, segment_bytes: 1 << 20, ..Settings::default() };
    check_cluster_with(3, settings, async |world| {
        check(world).await;
        Vec::new()
    })
    .await;
}

/// A member is cut off for 65 s, and may also be paused. Its client retries at another member.
async fn retry_during_fault(world: &Shared, victim: u64, is_paused: bool, write_delay: Duration) {
    let other = victim % 3 + 1;
    lock(world).net.separate(victim, &[1, 2, 3]);
    sleep(write_delay).await;
    let retry = async {
        sleep(Duration::from_millis(50)).await;
        if is_paused {
            lock(world).freeze(victim);
        }
        sleep(Duration::from_secs(2)).await;
        add(world, other).await.unwrap();
        keep_writing(world, other, 65).await;
        lock(world).net.cut.clear();
        lock(world).thaw(victim);
        keep_writing(world, other, 5).await;
    };
    let (first, ()) = join(add(world, victim), retry).await;
    assert_eq!(counter(world, victim).await.unwrap(), b"1", "the first attempt ended with {first:?}");
    // At first, the member does not know that it is cut off, so its attempt may be in a log.
    if write_delay.is_zero() {
        assert_eq!(first, Err(Error::Unknown));
    } else {
        assert!(matches!(first, Err(Error::NotApplied(_))), "{first:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn paused_member_drops_its_old_write() {
    with_timeout(5, async |world| retry_during_fault(world, leader(world) % 3 + 1, true, Duration::ZERO).await).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "a long run, for scripts/check"]
async fn long_retried_write_takes_effect_once() {
    for (timeout_seconds, is_paused) in [(5, true), (90, true), (90, false)] {
        for (offset, delay_seconds) in [(0, 0), (1, 0), (0, 4), (1, 4)] {
            with_timeout(timeout_seconds, async |world| {
                let victim = (leader(world) - 1 + offset) % 3 + 1;
                retry_during_fault(world, victim, is_paused, Duration::from_secs(delay_seconds)).await;
            })
            .await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_idempotent_write_has_an_age_limit() {
    with_timeout(90, async |world| {
        let victim = leader(world) % 3 + 1;
        lock(world).net.separate(victim, &[1, 2, 3]);
        sleep(Duration::from_secs(4)).await;
        let began = Instant::now();
        let too_old = async { (add(world, victim).await, began.elapsed().as_secs()) };
        let heal = async {
            sleep(Duration::from_secs(70)).await;
            lock(world).net.cut.clear();
        };
        let (too_old, plain, ()) = tokio::join!(biased; too_old, put(world, victim), heal);
        assert_eq!((too_old, plain), ((Err(Error::NotApplied(Rejection::NoLeader)), 15), Ok(())));
        assert_eq!(counter(world, victim).await, None);
    })
    .await;
}
