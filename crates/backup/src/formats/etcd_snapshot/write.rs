//! Writes a state as a snapshot of etcd 3.5, which later versions read as well.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use prost::Message;
use raftkv_base::counted;
use raftkv_etcd_proto::authpb::permission::Type;
use raftkv_etcd_proto::authpb::{Permission, Role, User, UserAddOptions};
use raftkv_etcd_proto::mvccpb::KeyValue;
use raftkv_store::backup::{self as store, Access, Auth, Bounds, PasswordHash, ROOT, SnapshotCopy, State};
use raftkv_store::moment::Time;
use raftkv_store::{Hasher, ListedMember, StoreTime};

use super::members::write_members;
use super::{
    ALARMS, AUTH, AUTH_ENABLED, AUTH_REVISION, COMPACTIONS, KEYS, LEASES, Lease, META, ROLES, TOMBSTONE, USERS, sha256,
    warn_of_large_values,
};
use crate::formats::bolt::{self, BoltWriter};

/// etcd's defaults and limits.
const HASHER: Hasher = Hasher::Bcrypt { cost: 10 };
const TTL_SECONDS_MAX: u64 = 9_000_000_000;
const QUOTA_BYTES: u64 = 2 << 30;

const BUFFER_BYTES: usize = 64 << 10;

/// Returns whether etcd would require a login, and could not verify a password of `root`.
pub fn needs_root_password(state: &State) -> bool {
    let password = state.auth().user(ROOT).and_then(|root| root.password.as_ref());
    state.auth().is_enabled() && password.and_then(PasswordHash::bcrypt_cost).is_none()
}

/// Hashes a password for etcd.
pub fn hash_password(password: &str) -> Result<PasswordHash, String> {
    let bytes_max = HASHER.password_bytes_max();
    if password.len() > bytes_max {
        return Err(format!("etcd limits a password to {bytes_max} bytes; choose a shorter one"));
    }
    Ok(HASHER.hash(password.as_bytes()))
}

/// Writes a snapshot into an empty file. Returns warnings about what etcd cannot represent.
pub fn write(state: &State, root_password: Option<&PasswordHash>, mut file: &File) -> io::Result<Vec<String>> {
    let now = current_time(state);
    let database_bytes = write_database(&SnapshotCopy::new(state.clone()), now, root_password, &[], &mut file)?;
    file.write_all_at(&sha256(file, database_bytes)?, database_bytes)?;

    let mut warnings = warn_of_leases(state, now);
    for name in state.auth().users_without_bcrypt().filter(|name| name != ROOT || root_password.is_none()) {
        warnings.push(format!(
            "etcd cannot verify the password hash of user {name:?}; after the restore, set the password with `etcdctl \
             user passwd`"
        ));
    }
    warnings.extend(warn_of_large_values(state, "etcd's --max-request-bytes"));
    if state.alarm().is_some() {
        warnings.push("the NOSPACE alarm is not copied, so etcd will accept writes".to_owned());
    }
    if database_bytes > QUOTA_BYTES {
        warnings.push(format!("the snapshot has {database_bytes} bytes; set etcd's --quota-backend-bytes above that"));
    }
    Ok(warnings)
}

/// Streams the database for `etcdctl snapshot save`, without the SHA-256. It converts the state as
/// [`write()`] does, and fails only if writing to `out` fails, or if the copy is aborted.
pub fn save(copy: &SnapshotCopy, members: &[ListedMember], out: &mut dyn Write) -> io::Result<()> {
    let now = copy.with(|state| current_time(state))?;
    write_database(copy, now, None, members, out).map(drop)
}

/// Returns the state's time with the current Unix time. The state may come from an old backup, or
/// from a member without a quorum. Relative TTLs pause meanwhile, but absolute deadlines do not.
fn current_time(state: &State) -> StoreTime {
    let time = state.time();
    StoreTime { unix_millis: time.unix_millis.max(Time::now().0), ..time }
}

fn has_expired(lease: store::Lease, now: StoreTime) -> bool {
    lease.absolute_deadline().is_some_and(|deadline| deadline < now.unix())
}

/// Calls `visit` for each lease, without holding the copy's lock.
fn visit_leases(copy: &SnapshotCopy, mut visit: impl FnMut(u64, store::Lease) -> io::Result<()>) -> io::Result<()> {
    for position in 0.. {
        let Some((id, lease)) = copy.with(|state| state.leases().iter_from(position).next())? else { break };
        visit(id, lease)?;
    }
    Ok(())
}

/// Returns the size of the database.
fn write_database(
    copy: &SnapshotCopy,
    now: StoreTime,
    root_password: Option<&PasswordHash>,
    members: &[ListedMember],
    out: &mut dyn Write,
) -> io::Result<u64> {
    let auth = copy.with(|state| state.auth().clone())?;
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
    let database_bytes = bolt::write(&mut out, |out| {
        write_keys(copy, now, out)?;
        write_meta(copy, out)?;
        write_leases(copy, now, out)?;
        write_users(&auth, root_password, out)?;
        write_roles(&auth, out)?;
        out.put(AUTH_ENABLED, [u8::from(auth.is_enabled())])?;
        out.put(AUTH_REVISION, auth.version().to_be_bytes())?;
        out.end_bucket(AUTH)?;
        write_members(members, out)?;
        [ALARMS, b"cluster", b"members_removed"].into_iter().try_for_each(|empty| out.end_bucket(empty))
    })?;
    out.flush()?;
    Ok(database_bytes)
}

fn write_keys(copy: &SnapshotCopy, now: StoreTime, out: &mut BoltWriter<'_>) -> io::Result<()> {
    let mut last = 1;
    let mut position = 0;
    copy.visit_versions(|revision, key, after| {
        position = if revision == last { position + 1 } else { 0 };
        last = revision;
        let name = change_name(revision, position, after.is_none());
        let mut change = KeyValue { key, ..KeyValue::default() };
        if let Some(after) = after {
            change.create_revision = after.revisions.create.cast_signed();
            change.mod_revision = after.revisions.modify.cast_signed();
            change.version = after.revisions.version.cast_signed();
            change.lease = after.revisions.lease.cast_signed();
            change.value = after.value;
        }
        out.put(name, change.encode_to_vec())
    })?;

    // One more revision deletes the keys whose absolute deadline has passed, as the cluster would
    // have done. So the history stays intact, and watchers that resume see the deletions.
    let next = copy.with(|state| state.revision() + 1)?;
    let mut positions = 0..;
    visit_leases(copy, |id, lease| {
        if !has_expired(lease, now) {
            return Ok(());
        }
        let keys = copy.with(|state| Vec::from_iter(state.leases().keys(id).map(Bytes::copy_from_slice)))?;
        for (key, position) in keys.into_iter().zip(&mut positions) {
            last = next;
            out.put(change_name(next, position, true), KeyValue { key, ..KeyValue::default() }.encode_to_vec())?;
        }
        Ok(())
    })?;

    // `--bump-revision` counts from the last change, so the newest revision must have one. A
    // deletion with an empty key serves as that change. In a backup, which has no history, the
    // first complete revision is the one after the current revision.
    let newest = copy.with(|state| state.revision().max(state.first_complete_revision()))?;
    if last < newest {
        out.put(change_name(newest, 0, true), Vec::new())?;
    }
    out.end_bucket(KEYS)
}

/// Returns the key of a change in the bucket `key`. `position` counts the changes of one revision.
pub(super) fn change_name(revision: u64, position: u64, is_deletion: bool) -> Vec<u8> {
    let mut name = [&revision.to_be_bytes()[..], b"_", &position.to_be_bytes()].concat();
    if is_deletion {
        name.push(TOMBSTONE);
    }
    name
}

fn write_meta(copy: &SnapshotCopy, out: &mut BoltWriter<'_>) -> io::Result<()> {
    // etcd recognizes the format of 3.5 by `confState` and `term`. Their values are placeholders,
    // because a restore creates its own raft state.
    out.put("confState", r#"{"voters":[1]}"#)?;
    out.put("consistent_index", 1_u64.to_be_bytes())?;
    // etcd lets a watcher start at the compacted revision, so the snapshot must have all changes of
    // that revision.
    let compacted = copy.with(|state| state.first_complete_revision())?;
    if compacted > 1 {
        for name in COMPACTIONS {
            out.put(name, change_name(compacted, 0, false))?;
        }
    }
    out.put("term", 1_u64.to_be_bytes())?;
    out.end_bucket(META)
}

fn write_leases(copy: &SnapshotCopy, now: StoreTime, out: &mut BoltWriter<'_>) -> io::Result<()> {
    visit_leases(copy, |id, lease| {
        if has_expired(lease, now) {
            return Ok(());
        }
        out.put(id.to_be_bytes(), Lease { id, ttl_seconds: ttl_seconds(lease, now) }.encode_to_vec())
    })?;
    out.end_bucket(LEASES)
}

/// Returns the TTL that a lease gets in etcd.
///
/// raftkv implements the TTL of a single key as a lease of its own, which gets only its remaining
/// time. A lease that a client was granted gets its full TTL.
fn ttl_seconds(lease: store::Lease, now: StoreTime) -> u64 {
    let ttl_millis = if lease.is_of_key { lease.deadline_at(now).millis_since(now.clock) } else { lease.ttl_millis };
    ttl_millis.div_ceil(1000).clamp(1, TTL_SECONDS_MAX)
}

fn warn_of_leases(state: &State, now: StoreTime) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut of_keys = 0;
    let mut expired = 0;
    let mut rounded = 0;
    let mut negative = 0;
    for (id, lease) in state.leases().iter() {
        if has_expired(lease, now) {
            expired += 1_u64;
            continue;
        }
        of_keys += u64::from(lease.is_of_key);
        rounded += u64::from(!lease.is_of_key && ttl_seconds(lease, now) * 1000 != lease.ttl_millis);
        negative += u64::from(id.cast_signed() < 0);
    }
    if expired > 0 {
        warnings.push(format!("leaving out {} whose absolute deadline has passed", counted(expired, "key")));
    }
    if of_keys > 0 {
        let keys = counted(of_keys, "key");
        warnings.push(format!("etcd has no per-key TTLs, so {keys} will get a separate lease for the remaining time"));
    }
    if rounded > 0 {
        warnings.push(format!(
            "etcd supports only whole seconds, so the TTL of {} is rounded up",
            counted(rounded, "lease")
        ));
    }
    if negative > 0 {
        let leases = counted(negative, "lease");
        warnings
            .push(format!("etcd 3.4 would drop {leases} with a negative ID; restore into a current version of etcd"));
    }
    warnings
}

fn write_users(auth: &Auth, root_password: Option<&PasswordHash>, out: &mut BoltWriter<'_>) -> io::Result<()> {
    for (name, user) in auth.users() {
        let hash = match root_password {
            Some(hash) if name == ROOT => Some(hash),
            Some(_) | None => user.password.as_ref(),
        };
        let password = match hash {
            Some(hash) if hash.bcrypt_cost().is_some() => Bytes::from(hash.0.clone()),
            Some(_) | None => Bytes::new(),
        };
        // A hash that etcd cannot verify becomes empty, so no password matches it. Such a user does
        // not get `no_password`, because etcd would then also ignore a new password.
        let options = Some(UserAddOptions { no_password: hash.is_none() });
        let user = User { name: name.clone().into(), password, roles: user.roles.iter().cloned().collect(), options };
        out.put(name, user.encode_to_vec())?;
    }
    out.end_bucket(USERS)
}

fn write_roles(auth: &Auth, out: &mut BoltWriter<'_>) -> io::Result<()> {
    for (name, role) in auth.roles() {
        let key_permission = role.permissions().iter().map(|(keys, access)| permission(keys, *access)).collect();
        out.put(name.clone(), Role { name: name.into(), key_permission }.encode_to_vec())?;
    }
    out.end_bucket(ROLES)
}

fn permission(Bounds { start, end }: &Bounds, access: Access) -> Permission {
    let kind = match access {
        Access::Read => Type::Read,
        Access::Write => Type::Write,
        Access::ReadWrite => Type::Readwrite,
    };
    // In etcd, a zero byte means no end, and an empty end means a single key.
    let range_end = match end {
        None => vec![0],
        Some(end) if end.strip_suffix(&[0]) == Some(&start[..]) => Vec::new(),
        Some(end) => end.clone(),
    };
    Permission { perm_type: kind as i32, key: start.clone().into(), range_end: range_end.into() }
}
