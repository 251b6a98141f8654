//! Tests the move from version 0.2, as `docs/compatibility.md` describes it.

use std::fs;

use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::pages::root;
use crate::shell::{PASSWORD, Shell};

/// Version 0.2 wrote the backup at revision 9. Its user `app` may read and write `app/`.
#[test]
fn full_backup_restores_keys_leases_and_users() {
    const LEASE: u64 = 5_982_894_116_466_504;
    let mut cluster = Cluster::secured(1, &[]);
    fs::copy(root().join("tests/formats/0.2.backup"), cluster.root.path().join("old.backup")).unwrap();
    Shell::root(&cluster).must_run("restore old.backup --data-dir raftkv-1");
    cluster.start_all();

    let user = Shell::root(&cluster).with("RAFTKV_USER", "app").with("RAFTKV_PASSWORD", PASSWORD);
    let listed = user.must_run("list app/ --output json");
    let found = Vec::from_iter(listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    let expected = [
        json!({ "key": "app/changed", "value": "new",
                "create_revision": 2, "mod_revision": 3, "version": 2, "lease": 0 }),
        json!({ "key": "app/expiring", "value": "value",
                "create_revision": 6, "mod_revision": 6, "version": 1, "lease": 7_684_153_258_650_589_u64 }),
        json!({ "key": "app/leased", "value": "value",
                "create_revision": 7, "mod_revision": 7, "version": 1, "lease": LEASE }),
        json!({ "key_base64": "YXBwL/8A", "value_base64": "AP/+",
                "create_revision": 8, "mod_revision": 8, "version": 1, "lease": 0 }),
    ];
    assert_eq!(found, expected);
    user.must_fail("get other", 3, &["permission"]);
    assert_eq!(Shell::root(&cluster).must_run("get other"), "value");

    user.must_run(&format!("lease revoke {LEASE}"));
    user.must_fail("get app/leased", 1, &[]);
}
