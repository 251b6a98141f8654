use std::future::pending;
use std::net::Ipv4Addr;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use raftkv_interleavings::{block_on, explore, spawn};
use tokio::task::yield_now;
use tokio::time::{advance, interval, interval_at, timeout};

use super::charge::{OTHER_USER_TIMEOUT, OVERDRAFT_TIMEOUT};
use super::clients::KEPT_CLIENTS;
use super::eviction::{CHECK_INTERVAL, STUCK_TIME};
use super::order::LOGIN_RESERVE_BYTES;
use super::*;

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

fn log_in(budget: &Arc<Budget>, user: &str) -> Account {
    let account = budget.open();
    account.set_user(user);
    account
}

/// Keeps a charge until its connection is evicted.
fn hold(account: Account, charge: impl FnOnce(&Account) -> Charge) -> Account {
    let connection = account.clone();
    let charge = charge(&account);
    tokio::spawn(async move {
        connection.until_evicted(pin!(pending())).await;
        drop(charge);
    });
    account
}

fn idle(budget: &Arc<Budget>, user: &str, bytes: usize) -> Account {
    hold(log_in(budget, user), |account| account.charge(bytes))
}

fn not_reading(budget: &Arc<Budget>, user: &str, bytes: usize) -> Account {
    hold(log_in(budget, user), |account| account.charge_unsent(bytes))
}

/// Reads a long response at 640 KiB per second.
fn reading(budget: &Arc<Budget>, user: &str, bytes: usize) -> Account {
    let account = not_reading(budget, user, bytes);
    let socket = account.clone();
    let mut packets = interval(SECOND / 10);
    tokio::spawn(async move {
        loop {
            packets.tick().await;
            socket.record_transfer(64 << 10);
        }
    });
    account
}

async fn reserve(account: Account, bytes: usize) -> Charge {
    let mut charge = account.charge(0);
    charge.grow(bytes).await.unwrap();
    charge
}

#[tokio::test(start_paused = true)]
async fn burst_of_small_reservations_evicts_no_client() {
    for (clients, request_bytes, result_bytes) in [(400, 80 << 10, MIB), (2000, 10 << 10, 100 << 10)] {
        let budget = Budget::new(16 * MIB);
        let serve = async |account: Account| {
            let mut request = account.charge_request();
            let mut results = account.charge(0);
            request.reserve(request_bytes).await.unwrap();
            results.reserve(result_bytes).await.unwrap();
            tokio::time::sleep(SECOND / 100).await;
        };
        join_all((0..clients).map(|_| serve(log_in(&budget, "app")))).await;
        assert_eq!((budget.evictions(), budget.used_bytes()), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn reservations_bypass_a_queue_up_to_a_total() {
    let budget = Budget::new(16 * MIB);
    let _download = reading(&budget, "app", 15 * MIB);
    let reserve = async || {
        let mut charge = log_in(&budget, "app").charge(0);
        timeout(SECOND / 10, charge.reserve(100 << 10)).await.ok().map(|_| charge)
    };
    for _round in 0..2 {
        assert_eq!(join_all((0..20).map(|_| reserve())).await.iter().flatten().count(), 10);
    }
}

#[tokio::test(start_paused = true)]
async fn large_request_waits_and_small_one_does_not() {
    let budget = Budget::new(16 * MIB);
    let first = reserve(budget.open(), 12 * MIB).await;
    let _overdraft = reserve(budget.open(), MIB).await;
    let mut large = pin!(reserve(log_in(&budget, "app"), MIB));
    assert!(timeout(CHECK_INTERVAL / 2, &mut large).await.is_err());
    assert!(budget.open().charge(0).try_grow(SMALL_BYTES_MAX));
    drop(first);
    assert_eq!((large.await.bytes(), budget.evictions()), (MIB, 0));
}

#[tokio::test(start_paused = true)]
async fn idle_overdraft_delays_only_one_request() {
    for (user, delay) in [("app", OVERDRAFT_TIMEOUT), ("other", OTHER_USER_TIMEOUT)] {
        let budget = Budget::new(16 * MIB);
        let began = Instant::now();
        let _idle = (idle(&budget, "app", 12 * MIB), reserve(log_in(&budget, user), MIB).await);
        for _ in 0..3 {
            drop(reserve(log_in(&budget, "app"), MIB).await);
        }
        assert_eq!((began.elapsed(), budget.evictions()), (delay, 0));
    }
}

/// The guest's next allocation waits for its transfer. In the second case, nothing else fits either.
#[tokio::test(start_paused = true)]
async fn user_does_not_wait_behind_another_transfer() {
    for (transfer_bytes, delay, is_evicted) in [(8 * MIB, Duration::ZERO, false), (15 * MIB, SECOND, true)] {
        let budget = Budget::new(16 * MIB);
        let transfer = reading(&budget, "guest", transfer_bytes);
        let mut next = pin!(reserve(log_in(&budget, "guest"), 8 * MIB));
        assert!(timeout(3 * SECOND, &mut next).await.is_err());
        let began = Instant::now();
        let _charge = reserve(log_in(&budget, "app"), MIB).await;
        assert_eq!((began.elapsed(), transfer.is_evicted()), (delay, is_evicted));
    }
}

#[tokio::test(start_paused = true)]
async fn unauthenticated_goes_before_the_heaviest_user() {
    let budget = Budget::new(16 * MIB);
    let user = idle(&budget, "app", 15 * MIB - LOGIN_RESERVE_BYTES);
    for _ in 0..500 {
        let newest = hold(budget.open(), |account| account.charge(48 << 10));
        yield_now().await;
        assert!(!user.is_evicted() && !newest.is_evicted());
    }
}

#[test]
fn full_share_pauses_a_connection_until_its_login() {
    let account = Budget::new(16 * MIB).open();
    let _charge = account.charge(UNAUTHENTICATED_SHARE_BYTES);
    assert!(account.is_paused());
    account.set_user("app");
    assert!(!account.is_paused());
}

#[test]
fn evicted_user_is_paused_until_its_memory_is_free() {
    for (bytes, allowed_bytes) in [(17 * MIB, None), (5 * MIB, Some(4 * MIB))] {
        let budget = Budget::new(16 * MIB);
        let charge = log_in(&budget, "flood").charge(bytes);
        budget.enforce(allowed_bytes);
        let accounts = [log_in(&budget, "flood"), log_in(&budget, "app"), budget.open()];
        assert_eq!(accounts.each_ref().map(Account::is_paused), [true, false, false]);
        drop(charge);
        assert!(!accounts[0].is_paused());
    }
}

#[tokio::test(start_paused = true)]
async fn short_memory_evicts_in_order_and_no_more() {
    let budget = Budget::new(64 * MIB);
    let watcher = idle(&budget, "app", 100 << 10);
    watcher.add_watcher(b"");
    drop(watcher.charge(32 * MIB));
    let order = [
        hold(budget.open(), |account| account.charge(2 * MIB)),
        not_reading(&budget, "app", MIB),
        not_reading(&budget, "guest", 2 * MIB),
        idle(&budget, "app", 4 * MIB),
        idle(&budget, "guest", 3 * MIB),
        idle(&budget, "app", 2 * MIB),
        idle(&budget, "app", 16 << 10),
        watcher,
    ];
    advance(SECOND).await;
    for (evictions, next) in (0..).zip(&order) {
        budget.enforce(Some(budget.used_bytes()));
        assert_eq!(budget.evictions(), evictions);
        // The second call finds the memory still in use.
        for _ in 0..2 {
            budget.enforce(Some(budget.used_bytes() - 1));
        }
        assert_eq!((next.is_evicted(), budget.evictions()), (true, evictions + 1));
        yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn full_cache_does_not_block_a_queue() {
    let budget = Budget::new(16 * MIB);
    let mut cache = Cache::new(budget.clone());
    for _ in 0..2 {
        cache.insert("", 0, (), MIB - 1000);
    }
    let _idle = [(); 224].map(|()| idle(&budget, "guest", 64 << 10));
    assert!(timeout(2 * SECOND, reserve(log_in(&budget, "app"), MIB)).await.is_ok());
    assert_eq!(budget.evictions(), 16);
}

#[tokio::test(start_paused = true)]
async fn allocation_without_a_user_evicts_no_user() {
    let budget = Budget::new(16 * MIB);
    let user = not_reading(&budget, "app", 15 * MIB);
    assert!(timeout(2 * STUCK_TIME, reserve(budget.open(), MIB)).await.is_err() && !user.is_evicted());
}

#[tokio::test(start_paused = true)]
async fn waiting_allocation_evicts_all_slow_clients() {
    let budget = Budget::new(16 * MIB);
    let slow = [(); 12].map(|()| not_reading(&budget, "app", MIB));
    let _charges = (reserve(log_in(&budget, "app"), MIB).await, reserve(log_in(&budget, "app"), MIB).await);
    assert!(slow.iter().all(Account::is_evicted));
}

/// With frequent overdrafts, the bodies would fill the budget, and none could be decoded.
#[tokio::test(start_paused = true)]
async fn uploads_that_take_seconds_all_finish() {
    let budget = Budget::new(16 * MIB);
    let upload = async || {
        let mut charge = log_in(&budget, "app").charge_request();
        charge.grow(2 * MIB).await.unwrap();
        interval_at(Instant::now() + 3 * SECOND / 2, SECOND).tick().await;
        charge.grow(4 * MIB).await.unwrap();
    };
    timeout(100 * SECOND, join_all((0..20).map(|_| upload()))).await.unwrap();
    assert_eq!(budget.evictions(), 0);
}

/// Each holds its body while it waits to decode it, and both while it waits for its response.
#[tokio::test(start_paused = true)]
async fn requests_that_need_more_memory_all_finish() {
    let budget = Budget::new(16 * MIB);
    let began = Instant::now();
    let request = async || {
        let mut charge = log_in(&budget, "app").charge_request();
        for bytes in [MIB, 2 * MIB] {
            charge.grow(bytes).await.unwrap();
            yield_now().await;
        }
        let _response = reserve(log_in(&budget, "app"), 4 * MIB).await;
        yield_now().await;
        assert!(budget.used_bytes() <= budget.bytes_max());
    };
    join_all((0..200).map(|_| request())).await;
    assert_eq!((budget.evictions(), budget.used_bytes(), began.elapsed()), (0, 0, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn slow_client_goes_before_the_heaviest_user() {
    let budget = Budget::new(16 * MIB);
    let began = Instant::now();
    let accounts =
        [reading(&budget, "app", 6 * MIB), idle(&budget, "app", 6 * MIB), not_reading(&budget, "b", 3 * MIB)];
    let _charge = reserve(log_in(&budget, "c"), MIB).await;
    assert_eq!((accounts.map(|account| account.is_evicted()), began.elapsed()), ([false, false, true], SECOND));
}

#[tokio::test(start_paused = true)]
async fn stalled_server_takes_no_client_for_slow() {
    let budget = Budget::new(16 * MIB);
    let client = not_reading(&budget, "app", 15 * MIB);
    let mut waiting = pin!(reserve(log_in(&budget, "app"), MIB));
    assert!(timeout(CHECK_INTERVAL / 2, &mut waiting).await.is_err());
    advance(2 * STUCK_TIME).await;
    assert!(timeout(SECOND / 2, &mut waiting).await.is_err());
    assert!(!client.is_evicted());
}

#[tokio::test(start_paused = true)]
async fn heaviest_user_gives_way_only_to_others() {
    for (user, is_evicted) in [("app", false), ("other", true)] {
        let budget = Budget::new(16 * MIB);
        let accounts = [8, 7].map(|size| reading(&budget, "app", size * MIB));
        let granted = timeout(2 * STUCK_TIME, reserve(log_in(&budget, user), MIB)).await;
        assert_eq!((granted.is_ok(), accounts.map(|account| account.is_evicted())), (is_evicted, [is_evicted, false]));
    }
}

#[tokio::test(start_paused = true)]
async fn large_request_evicts_few_idle_connections() {
    let budget = Budget::new(16 * MIB);
    let _idle = [(); 224].map(|()| idle(&budget, "app", 64 << 10));
    drop(reserve(log_in(&budget, "app"), MIB).await);
    assert_eq!(budget.evictions(), 0);
    drop(reserve(log_in(&budget, "app"), 2 * MIB).await);
    assert_eq!(budget.evictions(), 16);
}

#[tokio::test(start_paused = true)]
async fn many_small_charges_evict_their_owner() {
    let budget = Budget::new(16 * MIB);
    let innocent = idle(&budget, "", MIB);
    let hostile = log_in(&budget, "");
    let _charges: Vec<_> = std::iter::from_fn(|| (!hostile.is_evicted()).then(|| hostile.charge(1000))).collect();
    assert!(!innocent.is_evicted() && budget.used_bytes() <= 16 * MIB + 1000, "{}", budget.used_bytes());
}

#[tokio::test(start_paused = true)]
async fn established_clients_outlast_a_flood() {
    let budget = Budget::new(16 * MIB);
    let [watcher, active, leaked, frozen] = [(); 4].map(|()| idle(&budget, "", 32 << 10));
    watcher.add_watcher(b"");
    frozen.add_watcher(b"");
    frozen.set_write_blocked(true);
    advance(Duration::from_millis(IDLE_MILLIS)).await;
    budget.enforce(None);
    active.touch();
    for _ in 0..5000 {
        idle(&budget, "", 16 << 10);
        yield_now().await;
    }
    assert_eq!([watcher, active, leaked, frozen].map(|account| account.is_evicted()), [false, false, true, true]);
    assert!(budget.used_bytes() <= 17 * MIB);
}

/// The watcher is larger than each connection of the flood, and has been idle for longer.
#[tokio::test(start_paused = true)]
async fn flood_of_connections_disturbs_no_other_user() {
    for flooder in [None, Some("nobody")] {
        let budget = Budget::new(16 * MIB);
        let watcher = idle(&budget, "app", 100 << 10);
        for _ in 0..5000 {
            let account = flooder.map_or_else(|| budget.open(), |user| log_in(&budget, user));
            hold(account, |account| account.charge(48 << 10));
            yield_now().await;
        }
        let _upload = reserve(log_in(&budget, "app"), 4 * MIB).await;
        assert!(!watcher.is_evicted());
    }
}

/// Nothing is released here, as if new connections took all memory that becomes free.
#[tokio::test(start_paused = true)]
async fn allocation_gets_the_memory_that_it_has_evicted() {
    for flooder in [None, Some("guest")] {
        let budget = Budget::new(16 * MIB);
        let _flood =
            [(); 250].map(|()| flooder.map_or_else(|| budget.open(), |user| log_in(&budget, user)).charge(64 << 10));
        assert!(timeout(2 * SECOND, reserve(log_in(&budget, "app"), MIB)).await.is_ok());
    }
}

#[tokio::test]
async fn request_larger_than_the_budget_is_rejected() {
    let rejected = Budget::new(16 * MIB).open().charge_request().grow(13 * MIB).await;
    assert_eq!(rejected, Err(OverBudget { max: 12 * MIB }));
}

#[test]
fn race_with_eviction_ends_the_connection() {
    explore(|| {
        let account = Budget::unlimited().open();
        let evicted = account.clone();
        spawn(move || evicted.evict());
        block_on(account.until_evicted(pin!(pending())));
    });
}

fn connect(budget: &Arc<Budget>, ip: u32, user: &str) -> Account {
    let account = log_in(budget, user);
    account.set_address((Ipv4Addr::from(ip), 4000).into());
    account
}

fn activity(budget: &Budget, ip: u32, user: &str) -> Option<ClientActivity> {
    budget.clients().0.remove(&(Ipv4Addr::from(ip).into(), user.to_owned()))
}

/// The good client has the only large connection, and the same user as the leak.
#[tokio::test(start_paused = true)]
async fn leak_costs_only_its_own_address() {
    for user in ["", "app"] {
        let budget = Budget::new(16 * MIB);
        let good = hold(connect(&budget, 1, user), |account| account.charge(MIB));
        for _ in 0..1000 {
            hold(connect(&budget, 2, user), |account| account.charge(48 << 10));
            yield_now().await;
        }
        assert!(budget.evictions() > 500 && !good.is_evicted());
    }
}

#[tokio::test(start_paused = true)]
async fn closed_connections_count_for_two_periods() {
    let budget = Budget::unlimited();
    let watching = connect(&budget, 1, "app");
    watching.add_watcher(b"config");
    for _ in 0..30 {
        let short = connect(&budget, 1, "app");
        short.count_request();
        short.count_sent(100);
        short.sample_request("get", b"a\n");
    }
    let _other_user = connect(&budget, 1, "guest");

    for (requests, recent) in [(30, r#"get "a\n""#), (30, r#"get "a\n""#), (0, r#"watch "config""#)] {
        let found = activity(&budget, 1, "app").unwrap();
        assert_eq!((found.connections, found.watchers), (1, 1));
        assert_eq!(
            (found.requests, found.sent_bytes, found.recent_request()),
            (requests, 100 * requests, Some(recent))
        );
        advance(5 * SECOND).await;
        budget.begin_period();
    }
    assert!(watching.needs_sample());
    assert_eq!(budget.clients().1, 5 * SECOND);
    drop(watching);
    assert_eq!(activity(&budget, 1, "app"), None);
}

#[test]
fn flood_of_addresses_hides_no_busy_client() {
    let budget = Budget::unlimited();
    let busy = 7777;
    for ip in 0..20_000 {
        connect(&budget, ip, "").count_received(if ip == busy { MIB } else { 2000 }, Instant::now());
    }
    assert!(budget.clients().0.len() < 2 * KEPT_CLIENTS);
    assert_eq!(activity(&budget, busy, "").unwrap().received_bytes, MIB as u64);
}

fn send(account: &Account, count: usize, name: &str, key: &str) {
    account.sample_request(name, key.as_bytes());
    (0..count).for_each(|_| account.count_request());
}

#[tokio::test(start_paused = true)]
async fn short_connections_outweigh_a_busier_one() {
    for quiet_key in ["config/motd", "users/ann"] {
        let budget = Budget::unlimited();
        let quiet = connect(&budget, 1, "app");
        send(&quiet, 20, "get", quiet_key);
        for index in 0..100 {
            send(&connect(&budget, 1, "app"), 1, "get", &format!("orders/{index}"));
        }
        let found = activity(&budget, 1, "app").unwrap();
        assert!(found.recent_request().unwrap().starts_with("get \"orders/"), "{found:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_and_writes_of_one_key_add_up() {
    let budget = Budget::unlimited();
    for (count, name, key) in [(100, "get", "stats/hits"), (10, "put", "heartbeat"), (100, "put", "stats/hits")] {
        send(&connect(&budget, 1, "app"), count, name, key);
    }
    assert_eq!(activity(&budget, 1, "app").unwrap().recent_request(), Some(r#"get "stats/hits""#));
}

#[tokio::test(start_paused = true)]
async fn idle_connections_count_only_without_load() {
    let budget = Budget::unlimited();
    let pool = [(); 100].map(|()| connect(&budget, 1, "app"));
    pool.iter().for_each(|account| send(account, 1, "get", "config"));
    send(&pool[0], 1, "get", "address");
    budget.begin_period();
    budget.begin_period();
    assert_eq!(activity(&budget, 1, "app").unwrap().recent_request(), Some(r#"get "config""#));

    send(&pool[0], 5, "put", "stats/hits");
    assert_eq!(activity(&budget, 1, "app").unwrap().recent_request(), Some(r#"put "stats/hits""#));
}

/// A browser spreads its polls over several connections, and may leave one of them idle.
#[tokio::test(start_paused = true)]
async fn old_sample_does_not_represent_later_polls() {
    let budget = Budget::unlimited();
    let [polling, idle] = [(); 2].map(|()| connect(&budget, 1, "app"));
    send(&polling, 1, "backup", "");
    send(&idle, 1, "backup", "");
    for _ in 0..2 {
        budget.begin_period();
        polling.count_request();
    }
    assert_eq!(activity(&budget, 1, "app").unwrap().recent_request(), None);
}

/// A gRPC client opens its watchers on the connection that also carries its writes.
#[tokio::test(start_paused = true)]
async fn leaked_watchers_outweigh_other_requests() {
    let budget = Budget::unlimited();
    let leaking = connect(&budget, 1, "app");
    (0..900).for_each(|_| leaking.add_watcher(b"config"));
    advance(10 * SECOND).await;
    send(&leaking, 2000, "put", "orders/25");
    assert_eq!(activity(&budget, 1, "app").unwrap().recent_request(), Some(r#"watch "config""#));

    (0..890).for_each(|_| leaking.remove_watcher());
    assert_eq!(activity(&budget, 1, "app").unwrap().recent_request(), Some(r#"put "orders/25""#));
}
