//! Tests keys, transactions and locks through the etcd API.

use raftkv_test_support::gateway::{call, must_call};
use serde_json::{Value, json};

use crate::harness::{Cluster, wait_for};

/// Kubernetes and Patroni keep the revision of a write as the version of the key.
#[test]
fn writes_and_reads_have_their_revisions() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[1];
    let put = |value: &str| must_call(node, "kv/put", &json!({ "key": "aw==", "value": value, "prev_kv": true }));
    assert_eq!(put("MQ==")["header"]["revision"], "2", "an empty store is at revision 1");
    let second = put("Mg==");
    assert_eq!((&second["header"]["revision"], &second["prev_kv"]["value"]), (&json!("3"), &json!("MQ==")));
    let found = must_call(&cluster.nodes[2], "kv/range", &json!({ "key": "aw==" }));
    let kv = json!({ "key": "aw==", "value": "Mg==", "version": "2", "create_revision": "2", "mod_revision": "3" });
    assert_eq!((&found["kvs"], &found["count"]), (&json!([kv]), &json!("1")));
    let none = must_call(node, "kv/range", &json!({ "key": "eA==" }));
    assert!(none.get("kvs").is_none() && none.get("count").is_none(), "zero values are left out: {none}");
    let past = must_call(node, "kv/range", &json!({ "key": "aw==", "revision": "2" }));
    assert_eq!(past["kvs"][0]["value"], "MQ==");
    let future = call(node, "kv/range", &json!({ "key": "aw==", "revision": 99 }));
    let text = "etcdserver: mvcc: required revision is a future revision";
    assert_eq!(future, (400, json!({ "error": text, "message": text, "code": 11 })));
}

/// Compares see the state before the transaction, even in nested transactions. Patroni acquires its
/// leader key this way.
#[test]
fn nested_compare_sees_state_before_transaction() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let put = |key: &str| json!({ "request_put": { "key": key, "value": "eA==" } });
    let exists = |key: &str| json!({ "key": key, "target": "CREATE", "result": "GREATER", "create_revision": "0" });
    let inner = json!({ "compare": [exists("YQ==")], "success": [put("Yg==")], "failure": [put("Yw==")] });
    let outer = json!({ "success": [put("YQ=="), { "request_txn": inner }] });
    let response = must_call(node, "kv/txn", &outer);
    assert_eq!(response["succeeded"], true);
    assert!(response["responses"][1]["response_txn"].get("succeeded").is_none(), "{response}");
    assert_eq!((node.get("b").unwrap().status, node.get("c").unwrap().status), (404, 200));
}

/// The holder of a lock may acquire it again, and the next client still has to wait.
#[test]
fn lock_passes_on_when_its_owner_unlocks() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let lease = || must_call(node, "lease/grant", &json!({ "TTL": 100 }))["ID"].clone();
    let lock = |lease: &Value| must_call(node, "lock/lock", &json!({ "name": "bA==", "lease": lease }))["key"].clone();
    let (one, other) = (lease(), lease());
    let key = lock(&one);
    assert_eq!(lock(&one), key);
    let second = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| lock(&other));
        wait_for("the second client is queued", || {
            let queue = must_call(node, "kv/range", &json!({ "key": "bC8=", "range_end": "bDA=" }));
            (queue["count"] == "2").then_some(())
        });
        assert!(!waiting.is_finished());
        must_call(node, "lock/unlock", &json!({ "key": key }));
        waiting.join().unwrap()
    });
    assert_ne!(second, key);
}
