//! Tests the window on links and disks of known speed. `tests/simulation` runs whole clusters on
//! such links and disks.

use super::*;

const KB: usize = 1000;

fn new_window() -> Window {
    Window::new(64 << 20, Duration::from_secs(5))
}

fn distant_window() -> Window {
    let mut window = new_window();
    window.set_path(PathEstimate { round_trip: Duration::from_millis(600), ..PathEstimate::default() });
    window
}

async fn advance(millis: u64) {
    tokio::time::advance(Duration::from_millis(millis)).await;
}

/// Sends one write, which is committed after `millis`.
async fn write(window: &mut Window, bytes: usize, millis: u64) {
    window.send(1, Class::Large, bytes);
    advance(millis).await;
    window.on_finished(..);
}

/// Returns the room, rounded to kilobytes.
fn room_kb(window: &Window) -> usize {
    (window.room(Class::Large) + KB / 2) / KB
}

#[test]
fn write_of_16_kib_is_large() {
    let rules = Rules { format: |_| Some(1), is_valid: |_| true, space: |_| Space::Takes };
    let is_large = |bytes| Class::of(&vec![0; bytes], rules).is_large();
    assert!(!is_large((16 << 10) - 1) && is_large(16 << 10));
}

#[test]
fn bulk_load_leaves_room_for_other_classes() {
    let mut window = new_window();
    window.send(1, Class::Large, 1 << 20);
    window.send(2, Class::Small, 1 << 10);
    window.send(3, Class::Small, 3 << 10);
    assert_eq!(Class::ALL.map(|class| window.room(class) >> 10), [64, 60, 64, 0]);
    window.forget(..=2);
    assert_eq!(Class::ALL.map(|class| window.room(class) >> 10), [64, 61, 64, 64]);
}

/// Clients keep the window full of 100 kB writes, while the link's bandwidth changes.
#[tokio::test(start_paused = true)]
async fn full_window_holds_half_a_second_of_the_link() {
    let mut window = new_window();
    let (mut sent, mut committed) = (0, 0);
    for (kb_per_second, writes_in_flight) in [(625, 4), (2500, 13), (250, 2)] {
        for _ in 0..50 {
            while window.room(Class::Large) > 0 {
                sent += 1;
                window.send(sent, Class::Large, 100 * KB);
            }
            advance(100_000 / kb_per_second).await;
            committed += 1;
            window.on_finished(..=committed);
        }
        assert_eq!(sent - committed + 1, writes_in_flight, "{kb_per_second} kB/s");
    }
}

#[tokio::test(start_paused = true)]
async fn first_write_proves_a_fast_distant_link() {
    let mut window = distant_window();
    write(&mut window, 100 * KB, 610).await;
    assert_eq!(room_kb(&window), 4400);
}

/// Two writes of 100 kB imply twice the bandwidth, but only if they are sent together.
#[tokio::test(start_paused = true)]
async fn writes_within_25_ms_count_as_one_burst() {
    for (pause_millis, expected_kb) in [(24, 8800), (25, 4400)] {
        let mut window = distant_window();
        window.send(1, Class::Large, 100 * KB);
        advance(pause_millis).await;
        window.send(2, Class::Large, 100 * KB);
        advance(600).await;
        window.on_finished(..);
        assert_eq!(room_kb(&window), expected_kb);
    }
}

/// The link carries 300 kB/s, and the delay in its router's queue was measured as a round trip of
/// 100 ms. After a short stall, the queue is empty, and a whole write crosses the link in 100 ms.
#[tokio::test(start_paused = true)]
async fn drained_queue_does_not_pass_for_bandwidth() {
    let mut window = new_window();
    window.set_path(PathEstimate { round_trip: Duration::from_millis(100), ..PathEstimate::default() });
    for _ in 0..3 {
        write(&mut window, 180 * KB, 600).await;
    }
    for _ in 0..2 {
        write(&mut window, 30 * KB, 100).await;
        assert!(room_kb(&window) < 250, "{}", room_kb(&window));
    }
}

/// A small write says little about the link.
#[tokio::test(start_paused = true)]
async fn best_rate_counts_for_half_a_second() {
    let mut window = new_window();
    write(&mut window, 100 * KB, 100).await;
    write(&mut window, KB, 500).await;
    assert_eq!(room_kb(&window), 500);
    write(&mut window, KB, 1).await;
    assert_eq!(window.room(Class::Large), 64 << 10);
}

#[tokio::test(start_paused = true)]
async fn congestion_shrinks_the_smallest_window() {
    let mut window = new_window();
    for (millis, is_limited, expected_kib) in [(500, false, 64), (501, false, 16), (100, false, 64), (100, true, 16)] {
        window.set_limited(is_limited);
        write(&mut window, KB, millis).await;
        assert_eq!(window.room(Class::Large), expected_kib << 10, "{millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_idle_window_forgets_the_bandwidth() {
    let mut window = new_window();
    write(&mut window, 100 * KB, 100).await;
    advance(500).await;
    window.tick();
    assert_eq!(room_kb(&window), 500);

    window.send(2, Class::Large, 100 * KB);
    advance(501).await;
    window.tick();
    assert_eq!(room_kb(&window), 400, "a write is in flight");

    window.forget(..);
    window.tick();
    assert_eq!(window.room(Class::Large), 64 << 10);
}

/// The link carries 4 MB/s. An fsync takes 100 ms on the leader, and 300 ms on the follower.
#[tokio::test(start_paused = true)]
async fn high_latency_disks_lengthen_and_narrow_the_path() {
    let path = |bytes_per_second| {
        let leader = HighLatencyDisk { fixed_millis: 100, bytes_per_second };
        let follower = HighLatencyDisk { fixed_millis: 300, bytes_per_second: 2_000_000 };
        PathEstimate { high_latency_disks: [Some(leader), Some(follower)], ..PathEstimate::default() }
    };
    let mut window = new_window();
    window.set_path(path(1_000_000));
    window.send(1, Class::Small, 100 * KB);
    window.on_arrived(..);
    assert_eq!(room_kb(&window), 1100, "the arrival counts before the commit");

    window.set_path(path(3_000_000));
    assert_eq!(room_kb(&window), 2200, "the follower's disk is now the narrowest part");
    window.set_path(PathEstimate::default());
    assert_eq!(room_kb(&window), 1000, "the recovered disks have not proved the rate of the link");
}

/// The three batches of the stall finish one after the other.
#[tokio::test(start_paused = true)]
async fn commit_time_rises_only_after_two_late_rounds() {
    let mut window = new_window();
    write(&mut window, KB, 100).await;
    (1..=3).for_each(|number| window.send(number, Class::Small, KB));
    advance(2800).await;
    for number in 1..=3 {
        window.on_finished(..=number);
        assert_eq!(window.commit_time_max().as_millis(), 450);
    }
    write(&mut window, KB, 2000).await;
    assert_eq!(window.commit_time_max().as_millis(), 3000);
}

#[tokio::test(start_paused = true)]
async fn memory_and_request_timeout_bound_the_window() {
    for (memory_kb, timeout_seconds, expected_kb) in [(1000, 5, 250), (64_000, 1, 400), (64_000, 60, 2000)] {
        let mut window = Window::new(memory_kb * KB, Duration::from_secs(timeout_seconds));
        write(&mut window, 100 * KB, 10).await;
        assert_eq!(room_kb(&window), expected_kb);
    }
}
