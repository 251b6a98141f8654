//! What the clients read and write while nothing fails.

use std::time::Duration;

use serde_json::{Value, json};

use super::driver::{Driver, hex};
use super::{Apps, TIMEOUT, admit_app, endpoints_from};
use crate::harness::{Cluster, block_on};

const ODD_NAMES: [&str; 10] =
    ["", "/", "a//b/", "a/../b", "..", "./.", "?x=1#%41", "c++ &=;", "é\u{2028}😀", "line\r\nbreak"];

/// Writes keys that a URL or a proxy could change, and finds them with each kind of read.
pub fn keep_odd_keys(app: &mut Driver) {
    let large = Vec::from_iter((0..=255).cycle().take(200_000));
    let values: [&[u8]; 5] = [b"", b"\xff\0\n\n", b"\xef\xbb\xbfdata: x\r\n", "\u{2028}é".as_bytes(), &large];
    let names = ODD_NAMES.map(|name| format!("c++ &/{name}"));
    let written = Vec::from_iter(names.iter().map(String::as_str).zip(values.into_iter().cycle()));

    app.follow("c++ &/");
    app.put("c   /other", "has the prefix if a plus sign is taken for a space");
    for (name, value) in &written {
        app.put(name, value);
        assert!(app.get(name) == hex(value), "{name:?}");
    }
    let listed = app.must(json!({ "op": "list", "prefix": app.key("c++ &/") }));
    let expected = Value::from_iter(written.iter().map(|(name, value)| (app.key(name), hex(value))));
    assert!(listed == expected, "{:?}", Vec::from_iter(listed.as_object().unwrap().keys()));
    app.wait_followed(&written);

    for name in &names {
        app.must(json!({ "op": "delete", "key": app.key(name) }));
        assert_eq!(app.get(name), Value::Null, "{name:?}");
    }
    app.wait_followed(&[]);
}

#[test]
fn clients_keep_odd_keys_and_values() {
    let cluster = Cluster::start_secured(1, &[]);
    let mut apps = Apps::start(admit_app(&cluster));
    apps.connect(&endpoints_from(&cluster, 0));
    apps.each(keep_odd_keys);
    // nginx refuses this byte in a path.
    apps.each(|app| {
        app.put("nul\0", "v");
        assert_eq!((app.get("nul\0"), app.get("nul")), (hex("v").into(), Value::Null));
    });
    apps.finish();
}

#[test]
fn clients_report_why_a_request_is_refused() {
    let cluster = Cluster::start_secured(1, &[]);
    let mut apps = Apps::start(admit_app(&cluster));
    apps.connect(&endpoints_from(&cluster, 0));
    apps.each(|app| {
        let key = app.key("k");
        let put = |condition: &str, operand: Value| json!({ "op": "put", "key": key, "value": "", condition: operand });
        let created = app.must(put("if_absent", true.into()));
        app.must_fail(put("if_absent", true.into()), "condition");
        let changed = app.must(put("if_revision", created.clone()));
        app.must_fail(put("if_revision", created), "condition");
        assert_eq!(app.must(json!({ "op": "get", "key": key }))["revision"], changed);

        app.put("k", "no number");
        app.must_fail(json!({ "op": "incr", "key": key }), "rejected");
        app.must_fail(json!({ "op": "put", "key": "/app/k", "value": "" }), "forbidden");
    });

    apps.connect_with(&endpoints_from(&cluster, 0), "wrong", TIMEOUT);
    apps.each(|app| app.must_fail(app.put_request("k", ""), "unauthenticated"));
    apps.finish();
}

#[test]
fn each_acquisition_of_a_lock_has_its_own_lease() {
    const TTL: Duration = Duration::from_secs(600);
    let cluster = Cluster::start_secured(1, &[]);
    let ca = admit_app(&cluster);
    let leases = || block_on(cluster.nodes[0].client().leases()).unwrap().len();
    let [mut holders, mut rivals] = [(); 2].map(|()| Apps::start(ca.clone()));
    holders.connect(&endpoints_from(&cluster, 0));
    rivals.connect(&endpoints_from(&cluster, 0));
    holders.each(|app| {
        let first = app.lock(TTL, Duration::ZERO).as_u64().unwrap();
        app.unlock();
        assert!(app.lock(TTL, Duration::ZERO).as_u64().unwrap() > first);
    });
    rivals.each(|app| {
        for wait in [0, 100].map(Duration::from_millis) {
            assert_eq!(app.lock(TTL, wait), Value::Null);
        }
    });
    assert_eq!(leases(), holders.drivers.len());
    holders.each(Driver::unlock);
    assert_eq!(leases(), 0);
    [holders, rivals].into_iter().for_each(Apps::finish);
}
