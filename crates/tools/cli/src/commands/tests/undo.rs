//! Tests that `undo` takes back a whole revision, or nothing.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use raftkv::Config;
use raftkv_store::undo::TXN_KEYS_MAX;
use raftkv_test_support::harness::wait_for;
use serde_json::json;
use tempfile::TempDir;

use super::{Keys, Member, delete, put};
use crate::commands::export::Export;
use crate::commands::undo::Undo;

const NAMES: [&str; 8] = ["a/", "a/*", "a/1", "a/2", "b", "c", "d", "e"];

/// Writes about this share of the keys in one transaction. Returns its revision and the changed keys.
fn write_random(member: &Member, rng: &mut Rng, leases: [u64; 2], share: f64) -> (u64, BTreeSet<&'static str>) {
    let existing = member.keys();
    let mut changed = BTreeSet::from_iter(NAMES.into_iter().filter(|_| rng.f64() < share));
    let mut operations = Vec::new();
    for name in changed.clone() {
        let mut operation = put(name, ["", "v"][rng.usize(..2)]);
        match rng.u8(..10) {
            0..3 if existing.contains_key(name) => operation = delete(name),
            0..2 => {
                changed.remove(name);
                continue;
            }
            3 | 4 => operation["put"]["lease"] = leases[rng.usize(..2)].into(),
            5 => operation["put"]["ttl"] = "1h".into(),
            6 | 7 => operation["put"]["keep_ttl"] = true.into(),
            _ => {}
        }
        operations.push(operation);
    }
    rng.shuffle(&mut operations);
    (member.write(operations), changed)
}

fn exclude(keys: &[&str]) -> String {
    keys.iter().map(|key| format!(" --exclude {key}")).collect()
}

#[test]
fn undo_of_random_revision_matches_model() {
    let member = Member::start();
    let leases = [(); 2].map(|()| member.runtime.block_on(member.client.grant(Duration::from_secs(3600))).unwrap());
    member.for_seeds(60, |seed| {
        let rng = &mut Rng::with_seed(seed);
        write_random(&member, rng, leases, 0.9);
        let before = member.keys();
        let (revision, mut selected) = write_random(&member, rng, leases, 0.8);
        let after = member.keys();
        let later = Vec::from_iter((0..rng.u8(..4)).flat_map(|_| write_random(&member, rng, leases, 0.2).1));
        let mut expected = member.keys();

        let flag = ["", "--include-leased", "--exclude-leased"][seed as usize % 3];
        let lease = |keys: &Keys, key: &str| keys.get(key).map_or(0, |(_, lease)| *lease);
        let has_lease = |key: &str| lease(&before, key) != 0 || lease(&after, key) != 0;
        let has_lost_ttl = |key: &str| ![0, leases[0], leases[1], lease(&after, key)].contains(&lease(&before, key));
        let differs = |key: &str| before.get(key) != after.get(key);
        let is_blocked =
            |key: &&str| later.contains(key) || has_lost_ttl(key) || differs(key) && has_lease(key) && flag.is_empty();
        let leased = selected.extract_if(.., |key| flag == "--exclude-leased" && has_lease(key)).count();
        // Restored keys before the first pending write look like an interrupted undo. The next
        // tests cover that.
        let mut leading = selected.iter().take_while(|key| later.contains(key) || !differs(key));
        if leading.any(|key| later.contains(key) && expected.get(*key) == before.get(*key)) {
            return;
        }
        let blocked = Vec::from_iter(selected.extract_if(.., is_blocked));

        let undo = format!("{revision} --yes {flag}");
        if !blocked.is_empty() {
            assert_eq!(member.run::<Undo>(&undo).expect(1, "nothing was written").skipped(), blocked);
        }
        let undo = undo + &exclude(&blocked);
        let preview = member.run::<Undo>(&format!("{undo} --dry-run")).expect(0, "");
        assert_eq!(member.keys(), expected);
        let summary = preview.stdout.split_once("dry run: ").unwrap().1;
        assert_eq!(summary.contains(&format!(", {leased} with a lease")), leased > 0);
        let done = member.run::<Undo>(&undo).expect(0, summary);
        assert_eq!(done.stdout.lines().count() - 1, selected.iter().filter(|key| differs(key)).count());
        expected.retain(|key, _| !selected.contains(&key[..]));
        expected.extend(before.into_iter().filter(|(key, _)| selected.contains(&key[..])));
        assert_eq!(member.keys(), expected);
        member.run::<Undo>(&undo).expect(0, "0 created, 0 updated, 0 deleted");
    });
}

/// The member runs on other threads, so its batches have their normal size.
#[test]
fn resume_accepts_only_what_an_interruption_leaves() {
    let member = Member::start();
    let undo = format!("{} --yes", member.write(NAMES.map(|name| put(name, "v"))));
    member.write(NAMES[..3].iter().map(|name| delete(name)));
    assert_eq!(member.run::<Undo>(&undo).expect(1, "changed again since").skipped(), NAMES[..3]);
    member.write(NAMES[3..].iter().map(|name| delete(name)));

    // With these keys, the first batch ends after the first three names.
    let numbers = Vec::from_iter((3..TXN_KEYS_MAX.normal).map(|number| number.to_string()));
    let names = || numbers.iter().map(String::as_str).chain(NAMES);
    let undo = format!("{} --yes", member.write(names().map(|name| put(name, "v"))));
    member.write(names().take(TXN_KEYS_MAX.normal).map(delete));
    member.run::<Undo>(&format!("{undo} --dry-run")).expect(0, "5 deleted");
    for operation in [put("a/1", "again"), put("a/2", "other"), delete("d")] {
        member.write([operation]);
    }
    let conflicts = ["a/1", "a/2", "d"];
    assert_eq!(member.run::<Undo>(&undo).expect(1, "3 keys").skipped(), conflicts);
    member.run::<Undo>(&(undo + &exclude(&conflicts))).expect(0, "3 deleted");
    assert!(member.keys().keys().eq(["a/1", "a/2"]));
}

#[test]
fn resume_does_not_take_a_client_for_an_undo() {
    let member = Member::start();
    member.for_seeds(8, |_| {
        let resume = format!("{} --yes", member.write(NAMES.map(|name| put(name, "v"))));
        member.write(NAMES[..2].iter().map(|name| delete(name)));
        assert_eq!(member.run::<Undo>(&resume).expect(1, "changed again since").skipped(), NAMES[..2]);
    });
}

#[test]
fn undo_that_exceeds_the_quota_writes_nothing() {
    let member = Member::with_config(Config { quota_bytes: Some(16 << 20), ..Config::temporary() });
    let fill = |count: usize| {
        for nth in 0..count {
            member
                .runtime
                .block_on(member.client.put(format!("{count}/{nth}"), vec![0; 1 << 20]).into_future())
                .unwrap();
        }
    };
    fill(5);
    let undo = format!("{} --yes", member.write((0..5).map(|nth| delete(&format!("5/{nth}")))));
    fill(11);
    member.run::<Undo>(&undo).expect(1, "nothing was written; the keys need 5.0 MiB");
    member.write([delete("11/0")]);
    member.run::<Undo>(&format!("{undo} --dry-run")).expect(0, "5 created");
}

#[test]
fn change_during_the_preview_prevents_all_writes() {
    let member = Member::start();
    member.for_seeds(8, |_| {
        for meanwhile in [vec![put("e", "v")], vec![put("e", "v"), delete("e")]] {
            member.write(NAMES.map(|name| put(name, "v")));
            let revision = member.write(NAMES.map(delete));
            let outcome = member.run_disturbed::<Undo>(&format!("{revision} --yes"), meanwhile);
            assert_eq!(outcome.expect(1, "1 key:").skipped(), ["e"]);
            assert!(member.keys().keys().all(|key| key == "e"));
        }
    });
}

#[test]
fn undo_of_a_revoked_lease_writes_nothing() {
    let member = Member::start();
    let lease = member.runtime.block_on(member.client.grant(Duration::from_secs(3600))).unwrap();
    let written = member.write([json!({ "put": { "key": "locks/a", "value": "", "lease": lease } })]);
    member.runtime.block_on(member.client.revoke(lease)).unwrap();
    let undo = format!("{} --yes --include-leased", written + 1);
    member.run::<Undo>(&undo).expect(1, "has ended");
    member.run::<Undo>(&format!("{undo} --exclude locks/*")).expect(2, "cannot be a prefix");
    member.run::<Undo>(&format!("{undo} --prefix other/")).expect(1, "no key matches");
}

#[test]
fn oversized_value_blocks_the_whole_undo() {
    let member = Member::with_config(Config { max_value_bytes: 1024, ..Config::temporary() });
    let append = json!({ "append": { "key": "large", "value": "v".repeat(1000) } });
    member.write(vec![append; 5].into_iter().chain([put("a", "v")]));
    let revision = member.write(["a", "large"].map(delete));
    assert_eq!(member.run::<Undo>(&format!("{revision} --yes")).expect(1, "size").skipped(), ["large"]);
    assert!(member.keys().is_empty());
}

#[test]
fn undo_from_backups_needs_every_later_revision() {
    let [target, copy] = [(); 2].map(|()| TempDir::new().unwrap());
    let mut config = Config::temporary();
    config.backups.backup_to = Some(target.path().display().to_string());
    let member = Member::with_config(config);
    let wait_archived = |revision: u64| {
        let export = format!("--at {revision} --from {}", target.path().display());
        wait_for("the archive", || (member.run::<Export>(&export).code == 0).then_some(()));
    };
    let compact = |revision| member.runtime.block_on(member.client.compact(revision)).unwrap();
    wait_archived(1);
    member.write(["a", "b", "c", "d", "e", "untouched"].map(|name| put(name, "old")));
    let revision = member.write([delete("a"), delete("b"), delete("c"), put("d", "new"), put("e", "new")]);
    member.write([put("a", "again"), put("d", "new"), put("untouched", "new")]);
    let archived = member.write([delete("a")]);
    wait_archived(archived);
    // The copy is an archive that lags behind.
    let entries = |directory: &Path| fs::read_dir(directory).unwrap().map(Result::unwrap);
    for hour in entries(target.path()).filter(|entry| entry.path().is_dir()) {
        let copied_hour = copy.path().join(hour.file_name());
        fs::create_dir(&copied_hour).unwrap();
        for file in entries(&hour.path()) {
            if file.path().extension().is_some_and(|extension| extension != "partial") {
                fs::copy(file.path(), copied_hour.join(file.file_name())).unwrap();
            }
        }
    }
    member.write([put("b", "again")]);
    member.write([delete("b")]);

    let undo = format!("{revision} --yes --from {}", copy.path().display());
    for history_start in [revision, archived] {
        compact(history_start);
        assert_eq!(member.run::<Undo>(&undo).expect(1, "changed again").skipped(), ["a", "b", "d"]);
    }
    compact(archived + 1);
    let blocked = ["a", "b", "c", "d"];
    assert_eq!(member.run::<Undo>(&undo).expect(1, "2 keys: it may have changed").skipped(), blocked);
    assert_eq!(member.run::<Undo>(&format!("{undo} --prefix d")).expect(1, "changed again").skipped(), ["d"]);
    member.run::<Undo>(&(undo + &exclude(&blocked))).expect(0, "update\te\n0 created, 1 updated, 0 deleted");
}
