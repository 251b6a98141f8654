//! `tests/compatibility/round_trip.py` checks the same conversions against real servers.

use std::fs;
use std::io::Write;

use raftkv_base::blocking::WriteFn;
use raftkv_etcd_proto::authpb::{Permission, Role, User, UserAddOptions};
use raftkv_etcd_proto::etcdserverpb::{AlarmMember, AlarmRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use raftkv_store::KeyRange;
use raftkv_store::StoreInstant;
use raftkv_store::backup::{Access, PasswordHash, SnapshotCopy, StateBuilder, read_snapshot};
use raftkv_store::state::{Cost, WorkLimit, write_snapshot};
use serde_json::json;
use tempfile::NamedTempFile;

use super::dry_run::{EtcdRequest, EtcdRequestHeader};
use super::write::change_name;
use super::*;

type Bucket = BTreeMap<Vec<u8>, Vec<u8>>;

/// The buckets of an etcd.
#[derive(Default)]
struct Etcd(BTreeMap<&'static [u8], Bucket>);

impl Etcd {
    fn set(&mut self, bucket: &'static [u8], key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.0.entry(bucket).or_default().insert(key.into(), value.into());
    }

    fn change(&mut self, revision: i64, position: u64, change: &KeyValue) {
        self.set(KEYS, change_name(revision as u64, position, change.version == 0), change.encode_to_vec());
    }

    fn put(&mut self, revision: i64, key: &str, value_bytes: usize) {
        self.change(revision, 0, &created(revision, key, value_bytes));
    }

    fn set_compacted(&mut self, revision: u64) {
        self.set(META, COMPACTIONS[1], change_name(revision, 0, false));
    }

    fn add_user(&mut self, name: &'static str, hash: &str) {
        let options = Some(UserAddOptions { no_password: hash.is_empty() });
        let user = User { name: name.into(), password: hash.to_owned().into(), roles: vec![name.into()], options };
        self.set(USERS, name, user.encode_to_vec());
    }

    fn add_role(&mut self, permissions: &[(i32, &str, &str)]) {
        let permission = |&(perm_type, key, end): &(i32, &str, &str)| Permission {
            perm_type,
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
        };
        let role = Role { name: "app".into(), key_permission: permissions.iter().map(permission).collect() };
        self.set(ROLES, "app", role.encode_to_vec());
    }

    fn file(&mut self) -> NamedTempFile {
        for bucket in [KEYS, META, LEASES, AUTH, USERS, ROLES] {
            self.0.entry(bucket).or_default();
        }
        let file = NamedTempFile::new().unwrap();
        let fill = |out: &mut bolt::BoltWriter<'_>| {
            self.0.iter().try_for_each(|(name, bucket)| {
                bucket.iter().try_for_each(|(key, value)| out.put(&key[..], &value[..]))?;
                out.end_bucket(name)
            })
        };
        bolt::write(&mut file.as_file(), fill).unwrap();
        file
    }

    /// Returns the state as a member reads it from its data directory.
    fn state(&mut self) -> State {
        let mut data = Vec::new();
        write_snapshot(&load(self.file().path()).unwrap().state, &mut data).unwrap();
        read_snapshot(&data[..]).unwrap()
    }

    /// Returns the warnings of a restore, or its error.
    fn report(&mut self) -> Result<String, String> {
        load(self.file().path()).map(|loaded| loaded.warnings.join("\n")).map_err(|error| error.to_string())
    }

    fn export(state: &State, root_password: Option<&PasswordHash>) -> (Self, Vec<String>) {
        let file = NamedTempFile::new().unwrap();
        let warnings = write(state, root_password, file.as_file()).unwrap();
        let snapshot = EtcdSnapshot::open(file.path()).unwrap();
        assert!(snapshot.has_checksum);
        let mut etcd = Etcd::default();
        for bucket in [KEYS, META, LEASES, AUTH, USERS, ROLES] {
            let visit = &mut |key: &[u8], value: &[u8]| {
                etcd.set(bucket, key, value);
                Ok(())
            };
            snapshot.database.visit(bucket, visit).unwrap();
        }
        (etcd, warnings)
    }
}

fn deleted(key: &str) -> KeyValue {
    KeyValue { key: key.to_owned().into(), ..KeyValue::default() }
}

fn created(revision: i64, key: &str, value_bytes: usize) -> KeyValue {
    let value = vec![revision as u8; value_bytes].into();
    KeyValue { create_revision: revision, mod_revision: revision, version: 1, value, ..deleted(key) }
}

fn keys_at(state: &State, revision: u64) -> Vec<KeyValue> {
    let (all, work_limit) = (KeyRange::ALL, WorkLimit::new(Cost::LONG));
    let mut keys = Vec::new();
    for (key, version) in state.range_at(&all, revision, &work_limit).map(Result::unwrap) {
        let raftkv_store::KeyValue { value, revisions } = version.read().unwrap();
        let [create_revision, mod_revision, version, lease] =
            [revisions.create, revisions.modify, revisions.version, revisions.lease].map(u64::cast_signed);
        keys.push(KeyValue { key: key.to_vec().into(), value, create_revision, mod_revision, version, lease });
    }
    keys
}

#[test]
fn damaged_name_does_not_turn_authentication_off() {
    for (name, damaged) in [("authEnabled", b'D'), ("authUsers", b'S')] {
        let mut etcd = Etcd::default();
        etcd.set(AUTH, AUTH_ENABLED, [1]);
        let file = etcd.file();
        let offset = fs::read(&file).unwrap().windows(name.len()).position(|bytes| bytes == name.as_bytes()).unwrap();
        file.as_file().write_all_at(&[damaged], (offset + name.len() - 1) as u64).unwrap();
        assert!(load(file.path()).is_err(), "{name}");
    }
}

#[test]
fn generated_history_survives_both_directions() {
    for compacted in 0..=30 {
        let mut random = fastrand::Rng::with_seed(compacted);
        let mut etcd = Etcd::default();
        for id in [7, u64::MAX] {
            etcd.set(LEASES, id.to_be_bytes(), Lease { id, ttl_seconds: id.min(9_000_000_000) }.encode_to_vec());
        }
        let mut keys = BTreeMap::<&str, KeyValue>::new();
        let mut past = BTreeMap::new();
        for revision in 2..=30 {
            let mut names = ["a", "b", "c", "d", "e", "f"];
            random.shuffle(&mut names);
            for (position, name) in (0..random.u64(1..5)).zip(names) {
                let lease = [0, 7, -1][random.usize(..3)];
                let new = KeyValue { lease, ..created(revision, name, random.usize(..9000)) };
                let change = match keys.remove(name) {
                    Some(_) if random.bool() => deleted(name),
                    Some(old) => KeyValue { create_revision: old.create_revision, version: old.version + 1, ..new },
                    None => new,
                };
                etcd.change(revision, position, &change);
                keys.extend((change.version > 0).then_some((name, change)));
            }
            past.insert(revision as u64, Vec::from_iter(keys.values().cloned()));
        }
        etcd.set_compacted(compacted);

        let restored = etcd.state();
        let (mut back, _) = Etcd::export(&restored, None);
        for state in [restored, back.state()] {
            assert_eq!((state.revision(), state.compacted()), (30, compacted.max(1)));
            assert_eq!(state.explicitly_compacted().max(1), compacted.max(1));
            assert_eq!(state.leases().deadline(7), Some(StoreInstant(7000)));
            for (revision, keys) in past.range(compacted..) {
                assert!(keys_at(&state, *revision) == *keys, "revision {revision}, compacted at {compacted}");
            }
        }
        let events = change_name(compacted, 0, false)..;
        assert!(back.0[KEYS].range(events.clone()).eq(etcd.0[KEYS].range(events)), "compacted at {compacted}");
        assert_eq!(back.0[LEASES], etcd.0[LEASES]);
    }
}

#[test]
fn tree_of_three_levels_keeps_all_keys() {
    let mut etcd = Etcd::default();
    (2..243).for_each(|revision| etcd.put(revision, &revision.to_string(), 1500));
    assert_eq!(etcd.state().len(), 241);
}

#[test]
fn history_begins_after_a_removed_tombstone() {
    let bounds = |state: State| (state.explicitly_compacted(), state.revision(), state.changes(0, 0).count());
    let mut etcd = Etcd::default();
    assert_eq!(bounds(Etcd::export(&etcd.state(), None).0.state()), (0, 1, 0));
    etcd.put(2, "kept", 1);
    etcd.set_compacted(4);
    assert_eq!(bounds(etcd.state()), (5, 5, 0));
    etcd.put(5, "later", 1);
    assert_eq!(bounds(etcd.state()), (5, 5, 1));
    etcd.change(4, 0, &deleted("gone"));
    assert_eq!(bounds(etcd.state()), (4, 5, 2));
}

#[test]
fn missing_change_needs_a_compaction() {
    for (revision, position, explaining_compaction) in [(5, 0, 4), (3, 1, 3), (2, 2, 2)] {
        let mut etcd = Etcd::default();
        etcd.put(2, "a", 1);
        etcd.change(revision, position, &created(revision, "b", 1));
        etcd.set_compacted(explaining_compaction - 1);
        assert!(etcd.report().unwrap_err().contains("are missing"));
        etcd.set_compacted(explaining_compaction);
        assert_eq!(etcd.state().len(), 2);
    }
}

#[test]
fn damaged_count_hides_no_compacted_key() {
    let mut etcd = Etcd::default();
    (2..200).for_each(|revision| etcd.put(revision, &revision.to_string(), 1));
    etcd.set_compacted(199);
    let file = etcd.file();
    // Byte 10 of a page is the low byte of its element count.
    for (at, count) in (0..).zip(fs::read(file.path()).unwrap()).filter(|(at, count)| at % 4096 == 10 && *count > 0) {
        for damaged in [0, count - 1] {
            file.as_file().write_all_at(&[damaged], at).unwrap();
            assert!(load(file.path()).is_err(), "{damaged} of {count} at byte {at}");
        }
        file.as_file().write_all_at(&[count], at).unwrap();
    }
}

#[test]
fn only_a_request_with_an_effect_is_missing() {
    let mut etcd = Etcd::default();
    etcd.put(2, "a", 1);
    etcd.set(AUTH, AUTH_ENABLED, [1]);
    etcd.add_user("app", "");
    etcd.add_role(&[(2, "a", "c")]);
    let state = etcd.state();
    // In base64, the keys a, b and c are YQ==, Yg== and Yw==.
    let put = |key, lease| json!({"request_put": {"key": key, "lease": lease}});
    let delete = |key| json!({"request_delete_range": {"key": key}});
    let is_absent = |key| json!([{"key": key, "target": "CREATE", "create_revision": 0}]);
    for (txn, expected) in [
        (json!({"compare": is_absent("YQ=="), "success": [put("YQ==", 0)]}), false),
        (json!({"compare": is_absent("Yg=="), "success": [put("Yg==", 0)]}), true),
        (json!({"compare": is_absent("YQ=="), "failure": [delete("YQ==")]}), true),
        (json!({"compare": [{"key": "Yg==", "target": "VALUE"}], "success": [put("Yg==", 0)]}), false),
        (json!({"success": [delete("Yg==")]}), false),
        (json!({"success": [put("Yg==", 7)]}), true),
        (json!({"success": [delete("YQ=="), put("Yg==", 8)]}), false),
        (json!({"success": [put("YQ==", 0)], "failure": [put("Yw==", 0)]}), false),
    ] {
        let grant = EtcdRequest { grant: Some(LeaseGrantRequest { id: 7, ttl: 60 }), ..EtcdRequest::default() };
        let header = Some(EtcdRequestHeader { user: "app".into(), auth_revision: 0 });
        let write = EtcdRequest { txn: serde_json::from_value(txn.clone()).unwrap(), header, ..EtcdRequest::default() };
        assert_eq!(dry_run::changes_keys(&state, false, vec![grant, write]), expected, "{txn}");
    }
}

#[test]
fn requests_besides_writes_have_effects_too() {
    let mut etcd = Etcd::default();
    etcd.change(2, 0, &KeyValue { lease: 7, ..created(2, "lock", 1) });
    etcd.set(LEASES, 7_u64.to_be_bytes(), Lease { id: 7, ttl_seconds: 60 }.encode_to_vec());
    etcd.set(AUTH, AUTH_ENABLED, [1]);
    let revoke = |id| EtcdRequest { revoke: Some(LeaseRevokeRequest { id }), ..EtcdRequest::default() };
    let put =
        || EtcdRequest { put: Some(PutRequest { key: "k".into(), ..Default::default() }), ..EtcdRequest::default() };
    let disable = || EtcdRequest { disable_auth: Some(()), ..EtcdRequest::default() };
    let disarm =
        || EtcdRequest { alarm: Some(AlarmRequest { action: 2, ..Default::default() }), ..EtcdRequest::default() };
    for (requests, expected) in [
        (vec![revoke(8)], false),
        (vec![revoke(7)], true),
        (vec![disable(), put(), disarm()], false),
        (vec![disarm(), put(), disable()], false),
        (vec![disable(), disarm(), put()], true),
    ] {
        assert_eq!(dry_run::changes_keys(&etcd.state(), true, requests), expected);
    }
}

#[test]
fn history_above_its_limit_loses_oldest_changes() {
    let mut etcd = Etcd::default();
    (2..12).for_each(|revision| etcd.put(revision, "k", 2 << 20));
    let state = load(etcd.file().path()).unwrap().state;
    assert_eq!((state.compacted(), state.explicitly_compacted()), (5, 0));
}

#[test]
fn export_of_backup_compacts_its_last_revision() {
    let mut etcd = Etcd::default();
    etcd.put(2, "kept", 1);
    etcd.put(3, "gone", 1);
    etcd.change(4, 0, &deleted("gone"));
    let (mut back, _) = Etcd::export(&etcd.state().for_backup(), None);
    assert!(back.0[KEYS].keys().eq(&[change_name(2, 0, false), change_name(5, 0, true)]));
    assert_eq!(back.0[META][COMPACTIONS[0]], change_name(5, 0, false));
    assert_eq!(back.state().revision(), 5);
}

#[test]
fn stalled_save_gives_its_copy_up() {
    let mut etcd = Etcd::default();
    (2..100).for_each(|revision| etcd.put(revision, &revision.to_string(), 10_000));
    let copy = SnapshotCopy::new(etcd.state());
    let mut client = WriteFn(|bytes: &[u8]| {
        copy.abort("memory is short");
        Ok(bytes.len())
    });
    assert_eq!(save(&copy, &[], &mut client).unwrap_err().to_string(), "memory is short");
}

#[test]
fn bump_by_etcdutl_adds_no_key() {
    let mut etcd = Etcd::default();
    etcd.put(2, "k", 1);
    etcd.set(KEYS, change_name(1 << 40, 0, false), "");
    etcd.set_compacted(1 << 40);
    let state = etcd.state();
    assert_eq!((state.revision(), state.len(), state.changes(0, 0).count()), (1 << 40, 1, 0));
    let SnapshotKeys { revision, keys, .. } = read(etcd.file().path(), |_| true).unwrap();
    assert_eq!((revision, keys), (1 << 40, vec![created(2, "k", 1)]));
}

#[test]
fn users_and_roles_survive_both_directions() {
    let mut etcd = Etcd::default();
    etcd.set(AUTH, AUTH_REVISION, 9_u64.to_be_bytes());
    etcd.add_user("root", &bcrypt::hash("secret", 4).unwrap());
    etcd.add_user("app", "");
    etcd.add_role(&[(0, "\0", "\0"), (1, "a", ""), (2, "a", "b"), (1, "x", "\0")]);
    for is_enabled in [0, 1] {
        etcd.set(AUTH, AUTH_ENABLED, [is_enabled]);
        assert!(!needs_root_password(&etcd.state()));
        let (back, warnings) = Etcd::export(&etcd.state(), None);
        assert!(warnings.is_empty(), "{warnings:?}");
        for bucket in [AUTH, USERS, ROLES] {
            assert_eq!(back.0[bucket], etcd.0[bucket]);
        }
    }
}

#[test]
fn database_without_a_required_bucket_is_rejected() {
    for missing in [META, LEASES, AUTH, USERS, ROLES] {
        let file = NamedTempFile::new().unwrap();
        let others = [KEYS, META, LEASES, AUTH, USERS, ROLES].into_iter().filter(|bucket| *bucket != missing);
        bolt::write(&mut file.as_file(), |out| others.clone().try_for_each(|bucket| out.end_bucket(bucket))).unwrap();

        let error = load(file.path()).err().unwrap();
        assert_eq!(error.to_string(), format!("it is corrupt: the bucket \"{}\" is missing", missing.escape_ascii()));
    }
}

#[test]
fn permissions_on_the_same_keys_add_up() {
    let mut etcd = Etcd::default();
    etcd.add_role(&[(0, "", "\0"), (1, "\0", "\0"), (0, "a", ""), (0, "a", "a\0"), (2, "z", "b")]);
    let state = etcd.state();
    assert!(state.auth().role("app").unwrap().permissions().values().eq(&[Access::ReadWrite, Access::Read]));
    assert!(etcd.report().unwrap().contains("skipping the permission on \"z\""));
}

#[test]
fn export_names_what_etcd_cannot_represent() {
    let state = |is_enabled| {
        let mut builder = StateBuilder::new(1, 0, 0);
        for name in ["app", "root"] {
            builder.add_user(name, Some(PasswordHash("$argon2id$".into())), Default::default());
        }
        builder.add_lease(u64::MAX, 2001);
        builder.set_auth(is_enabled, 1);
        builder.finish()
    };
    assert!(needs_root_password(&state(true)) && !needs_root_password(&state(false)));
    assert!(hash_password(&"p".repeat(73)).is_err());
    let hash = hash_password(&"p".repeat(72)).unwrap();
    let (mut back, warnings) = Etcd::export(&state(true), Some(&hash));
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for (warning, part) in warnings.iter().zip(["1 lease is rounded", "1 lease with a negative", "user \"app\""]) {
        assert!(warning.contains(part), "{warning}");
    }
    let app = User::decode(&back.0[USERS][&b"app"[..]][..]).unwrap();
    assert!(app.password.is_empty() && !app.options.unwrap().no_password);
    assert_eq!(back.state().auth().user("root").unwrap().password, Some(hash));
    assert_eq!(back.state().leases().deadline(u64::MAX), Some(StoreInstant(3000)));
}

#[test]
fn restore_lists_all_that_does_not_fit() {
    let (longest, overlong) = ("k".repeat(4096), "k".repeat(4097));
    let mut etcd = Etcd::default();
    etcd.put(2, &longest, 4 << 20);
    etcd.put(3, &overlong, 1);
    etcd.change(4, 0, &deleted(&overlong));
    etcd.add_role(&[(0, &longest, &overlong)]);
    etcd.add_user("slow", &bcrypt::hash("", 4).unwrap().replace("$04$", "$15$"));
    etcd.set(ALARMS, AlarmMember { member_id: 1, alarm: 1 }.encode_to_vec(), "");
    let warnings = etcd.report().unwrap();
    for part in ["cost 15", "NOSPACE", "--max-value-bytes", "no WAL"] {
        assert!(warnings.contains(part), "{warnings}");
    }

    etcd.put(5, &overlong, (4 << 20) + 1);
    etcd.change(6, 0, &KeyValue { lease: 9, ..created(6, "orphan", 1) });
    etcd.add_role(&[(0, &overlong, "")]);
    etcd.add_user("new\nline", "");
    etcd.add_user("plain", "password");
    etcd.set(ALARMS, AlarmMember { member_id: 1, alarm: 2 }.encode_to_vec(), "");
    let error = etcd.report().unwrap_err();
    for part in ["4097 bytes", "4194305 bytes", "lease 9", "role \"app\"", "new\\nline", "\"plain\"", "CORRUPT"] {
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn locked_or_truncated_database_is_rejected() {
    let mut file = Etcd::default().file();
    let error = |file: &NamedTempFile| load(file.path()).err().unwrap().to_string();
    file.as_file().lock().unwrap();
    assert!(error(&file).contains("etcd is still running"));
    file.seek(io::SeekFrom::End(0)).unwrap();
    for expected in ["truncated", "SHA-256"] {
        file.write_all(&[0; 16]).unwrap();
        assert!(error(&file).contains(expected));
    }
}

/// The database of a stopped etcd has no checksum.
#[test]
fn flipped_bit_gives_an_error_or_a_valid_state() {
    let mut etcd = Etcd::default();
    (2..5).for_each(|revision| etcd.put(revision, &revision.to_string(), 1));
    etcd.set_compacted(3);
    for id in [2_u64, 3] {
        etcd.set(LEASES, id.to_be_bytes(), Lease { id, ttl_seconds: 5 }.encode_to_vec());
    }
    let file = etcd.file();
    for (at, byte) in (0..).zip(fs::read(file.path()).unwrap()).filter(|(at, _)| at % 4096 < 160) {
        for flipped in [byte ^ 1, byte ^ 2, byte ^ 128] {
            file.as_file().write_all_at(&[flipped], at).unwrap();
            if let Ok(LoadedSnapshot { state, .. }) = load(file.path()) {
                let mut data = Vec::new();
                write_snapshot(&state, &mut data).unwrap();
                read_snapshot(&data[..]).unwrap();
            }
        }
        file.as_file().write_all_at(&[byte], at).unwrap();
    }
}
