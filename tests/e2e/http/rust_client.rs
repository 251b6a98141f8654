//! Transactions and locks through the Rust client.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use raftkv_client::{Compare, Keys, Op, OpPut, OpResult, Range, Relation, Txn};

use crate::harness::{Cluster, block_on, wait_for};

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn typed_txn_runs_one_branch() {
    let cluster = Cluster::start(1);
    let run = |txn: &Txn| block_on(cluster.nodes[0].client().txn(txn)).unwrap();
    let lease = block_on(cluster.nodes[0].client().grant(HOUR)).unwrap();
    let key = b"order/\xff";
    let order = Txn::new()
        .when(Compare::absent(Keys::prefix("order/")))
        .then(Op::Put(OpPut::new(key, b"\xfe").lease(lease)))
        .then(Op::Put(OpPut::new("log", "a").ttl(HOUR)))
        .then(Op::append("log", "bc"))
        .then(Op::add("stock", -1))
        .or_else(Op::Txn(Txn::new().then(Op::get(key))))
        .or_else(Op::delete(Keys::between("l", "p")));

    let first = run(&order);
    assert!(first.succeeded);
    assert_eq!(first.results[2..], [OpResult::Append { length: 3 }, OpResult::Add { value: -1 }]);
    let revision = first.revision.unwrap();
    for condition in [
        Compare::exists(key),
        Compare::value(key, b"\xfe"),
        Compare::create_revision(key, revision),
        Compare::mod_revision(key, revision),
        Compare::version(key, 2).is(Relation::Less),
        Compare::lease(key, lease),
        Compare::lease("log", 0).is(Relation::NotEqual),
    ] {
        assert!(run(&Txn::new().when(condition.clone())).succeeded, "{condition:?}");
    }

    let second = run(&order);
    assert!(!second.succeeded);
    let [OpResult::Txn(nested), OpResult::Delete { deleted: 2, .. }] = &second.results[..] else {
        panic!("{second:?}")
    };
    let [OpResult::Get { kvs, more: false }] = &nested.results[..] else { panic!("{nested:?}") };
    assert_eq!((&kvs[0].key[..], &kvs[0].value[..]), (&key[..], &b"\xfe"[..]));
}

#[test]
fn lock_waits_longer_than_the_request_timeout() {
    let cluster = Cluster::start(1);
    let client = cluster.nodes[0].client();
    block_on(async {
        let (holder, waiter) = (client.grant(HOUR).await.unwrap(), client.grant(HOUR).await.unwrap());
        client.lock("job", holder, "", Duration::ZERO).await.unwrap().unwrap();

        let (began, wait) = (Instant::now(), Duration::from_secs(9));
        let impatient = client.clone().timeout(Duration::from_secs(8));
        assert_eq!(impatient.lock("job", waiter, "", wait).await.unwrap(), None);
        assert!(began.elapsed() >= wait);
        assert_eq!(client.count(&Range::Prefix("job/".into())).await.unwrap(), 2, "the waiter keeps its position");
    });
}

#[test]
fn lock_waits_through_an_outage() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let [holder, waiter] = [(); 2].map(|()| block_on(node.client().grant(HOUR)).unwrap());
    block_on(node.client().lock("job", holder, "", Duration::ZERO)).unwrap().unwrap();
    node.kill();

    let (report, failed_requests) = mpsc::channel();
    let client = node.client().timeout(Duration::from_secs(3)).on_retry(move |_| report.send(()).unwrap());
    let waiting = thread::spawn(move || block_on(client.lock("job", waiter, "", Duration::MAX)));
    // The second request shows that the first one has used up its timeout.
    assert_eq!(failed_requests.iter().take(2).count(), 2);

    node.start();
    node.wait_ready();
    assert!(!waiting.is_finished());
    block_on(node.client().revoke(holder)).unwrap();
    wait_for("the waiter gets the lock", || waiting.is_finished().then_some(()));
    assert_eq!(waiting.join().unwrap().unwrap().unwrap().lease, waiter);
}
