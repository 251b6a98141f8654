//! Converts a snapshot of etcd into a state of the store, for `raftkv restore`.

use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use prost::Message;
use raftkv_etcd_proto::authpb::permission::Type;
use raftkv_etcd_proto::authpb::{Role, User};
use raftkv_etcd_proto::etcdserverpb::{AlarmMember, AlarmType};
use raftkv_etcd_proto::mvccpb;
use raftkv_log::Member;
use raftkv_log::offline::CREATED;
use raftkv_store::backup::{
    Access, KEY_BYTES_MAX, KeyValue, NAME_BYTES_MAX, PasswordHash, Permissions, Revisions, State, StateBuilder,
    VALUE_BYTES_MAX, is_valid_name,
};

use super::{
    ALARMS, AUTH, AUTH_ENABLED, AUTH_REVISION, EtcdSnapshot, LEASES, Lease, ROLES, USERS, bounds, dry_run,
    leading_number, wal, warn_of_large_values,
};
use crate::formats::bolt::corrupt;

/// A message shows this much of a key or a name.
const QUOTED_BYTES_MAX: usize = 100;

/// With a higher bcrypt cost, one login takes more than a second. etcd's default is 10.
const QUICK_COST_MAX: u32 = 14;

/// The contents of a snapshot.
pub struct LoadedSnapshot {
    pub state: State,
    /// The members of etcd's cluster.
    pub members: Vec<Member>,
    /// What the operator should know before the cluster starts.
    pub warnings: Vec<String>,
}

/// Reads a whole snapshot. Fails with a list if raftkv cannot hold all of it.
pub fn load(path: &Path) -> io::Result<LoadedSnapshot> {
    let snapshot = EtcdSnapshot::open(path)?;
    // etcd records no times, so all changes get the time of the file.
    let saved = path.metadata()?.modified()?.min(SystemTime::now());
    let saved_millis = saved.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let builder = StateBuilder::new(CREATED.index, snapshot.compacted()?, saved_millis);
    let mut loader = Loader { builder, problems: Vec::new(), warnings: Vec::new(), is_full: false };

    // Only the bucket of alarms is optional. A member's database has no checksum, and a lost bucket
    // must not turn authentication off.
    loader.add_keys(&snapshot)?;
    loader.add_auth_status(&snapshot)?;
    snapshot.database.visit(LEASES, &mut |id, lease| loader.add_lease(id, decode(lease)?))?;
    snapshot.database.visit(USERS, &mut |name, user| decode(user).map(|user| loader.add_user(name, user)))?;
    snapshot.database.visit(ROLES, &mut |name, role| decode(role).map(|role| loader.add_role(name, role)))?;
    snapshot.database.visit_if_exists(ALARMS, &mut |alarm, _| decode(alarm).map(|alarm| loader.check_alarm(alarm)))?;

    let Loader { builder, mut problems, mut warnings, is_full } = loader;
    let state = builder.finish();
    check_keys(&state, &mut problems);
    if !problems.is_empty() {
        let list = problems.join("\n  ");
        return Err(io::Error::other(format!("correct the following in etcd, and take a new snapshot:\n  {list}")));
    }
    warnings.extend(warn_of_large_values(&state, "--max-value-bytes"));
    // Without a checksum, the file is a member's own database and not a saved snapshot.
    if !snapshot.has_checksum {
        warnings.extend(check_wal(path, &snapshot, &state, is_full)?);
        warnings.push(format!(
            "this is one member's database, at revision {}; check that no other member has a higher revision",
            state.revision()
        ));
    }
    Ok(LoadedSnapshot { state, members: snapshot.members()?, warnings })
}

/// Fails if `member/snap/db` lacks committed writes. Returns a warning if that cannot be ruled out.
fn check_wal(path: &Path, snapshot: &EtcdSnapshot, state: &State, is_full: bool) -> io::Result<Option<String>> {
    const ADVICE: &str = "start etcd again, and use `etcdctl snapshot save`";
    let path = path.canonicalize()?;
    let dir = path.with_file_name("../wal");
    if !path.ends_with("snap/db") || !dir.try_exists()? {
        return Ok(Some(format!(
            "found no WAL beside this etcd database, so it may lack the latest writes; if etcd did not shut down \
             cleanly, {ADVICE}"
        )));
    }
    let wal::Unapplied { committed, count } = wal::unapplied_requests(&dir, snapshot.applied_index()?)?;
    let count = count - committed.iter().filter(|request| request.concerns_only_keys()).count();
    if dry_run::changes_keys(state, is_full, committed) {
        return Err(io::Error::other(format!(
            "it lacks committed writes that only etcd's WAL has; {ADVICE}. To discard those writes instead, copy the \
             file to another directory, and restore the copy"
        )));
    }
    Ok((count > 0).then(|| {
        format!(
            "etcd's WAL has requests that this file may lack ({count}); if etcd did not shut down cleanly, {ADVICE}"
        )
    }))
}

struct Loader {
    builder: StateBuilder,
    /// Each of these fails the restore.
    problems: Vec<String>,
    warnings: Vec<String>,
    /// Whether etcd has a `NOSPACE` alarm.
    is_full: bool,
}

impl Loader {
    /// Passes the changes to the builder, grouped by revision.
    fn add_keys(&mut self, snapshot: &EtcdSnapshot) -> io::Result<()> {
        let mut current = 0;
        let mut changes = Vec::new();
        // Revision 1 is the empty store.
        let mut end_revision = |revision, changes: &mut Vec<_>| {
            if revision > 1 {
                self.builder.add_revision(revision, changes);
            }
            changes.clear();
        };
        snapshot.visit_changes(|revision, key, after| {
            if revision > current {
                end_revision(current, &mut changes);
                current = revision;
            }
            // A change with an empty key only raises the revision.
            if !key.is_empty() {
                changes.push((key, after.map(key_value)));
            }
        })?;
        end_revision(current, &mut changes);
        Ok(())
    }

    fn add_auth_status(&mut self, snapshot: &EtcdSnapshot) -> io::Result<()> {
        let mut is_enabled = false;
        let mut version = 0;
        snapshot.database.visit(AUTH, &mut |name, value| {
            match name {
                AUTH_ENABLED => is_enabled = value != [0],
                AUTH_REVISION => version = leading_number(value)?,
                _ => return Err(corrupt(&format!("it has the unknown authentication setting {}", quote(name)))),
            }
            Ok(())
        })?;
        self.builder.set_auth(is_enabled, version);
        Ok(())
    }

    fn add_lease(&mut self, id: &[u8], lease: Lease) -> io::Result<()> {
        if lease.id == 0 || id != lease.id.to_be_bytes() {
            return Err(corrupt("it is corrupt: a lease ID is invalid"));
        }
        self.builder.add_lease(lease.id, lease.ttl_seconds.saturating_mul(1000));
        Ok(())
    }

    fn add_user(&mut self, name: &[u8], user: User) {
        let Some(name) = self.check_name("user", name) else { return };
        let has_password = !user.password.is_empty() && !user.options.is_some_and(|options| options.no_password);
        let mut password = None;
        if has_password {
            let hash = PasswordHash(String::from_utf8_lossy(&user.password).into_owned());
            self.check_password(name, &hash);
            password = Some(hash);
        }
        self.builder.add_user(name, password, user.roles.into_iter().collect());
    }

    fn add_role(&mut self, name: &[u8], role: Role) {
        let Some(name) = self.check_name("role", name) else { return };
        let mut permissions = Permissions::new();
        for permission in &role.key_permission {
            let keys = bounds(&permission.key, &permission.range_end);
            let start = quote(&permission.key);
            // The end is exclusive, so it may be the longest key plus one byte.
            if permission.key.len() > KEY_BYTES_MAX || permission.range_end.len() > KEY_BYTES_MAX + 1 {
                self.problems.push(format!("role {name:?}: the permission on {start} exceeds {KEY_BYTES_MAX} bytes"));
            }
            let kind = if keys.is_empty() { None } else { Type::try_from(permission.perm_type).ok() };
            let access = match kind {
                Some(Type::Read) => Access::Read,
                Some(Type::Write) => Access::Write,
                Some(Type::Readwrite) => Access::ReadWrite,
                None => {
                    self.warnings.push(format!(
                        "role {name:?}: skipping the permission on {start}, because it grants no access"
                    ));
                    continue;
                }
            };
            // etcd can have several permissions for the same keys, and each of them applies.
            let granted = permissions.entry(keys).or_insert(access);
            if *granted != access {
                *granted = Access::ReadWrite;
            }
        }
        self.builder.add_role(name, permissions);
    }

    fn check_password(&mut self, name: &str, hash: &PasswordHash) {
        match hash.bcrypt_cost() {
            None => self.problems.push(format!("user {name:?}: the password hash is invalid; set a password in etcd")),
            Some(cost) if cost > QUICK_COST_MAX => self.warnings.push(format!(
                "the password of user {name:?} has the high bcrypt cost {cost}, which slows down other logins; set the \
                 password again"
            )),
            Some(_) => {}
        }
    }

    fn check_name<'n>(&mut self, kind: &str, name: &'n [u8]) -> Option<&'n str> {
        if let Ok(name) = str::from_utf8(name)
            && is_valid_name(name)
        {
            return Some(name);
        }
        let rule = format!("a name must have 1 to {NAME_BYTES_MAX} bytes of UTF-8, and no control characters");
        self.problems.push(format!("{kind} {}: {rule}", quote(name)));
        None
    }

    fn check_alarm(&mut self, alarm: AlarmMember) {
        let member = alarm.member_id;
        match alarm.alarm() {
            AlarmType::None => {}
            AlarmType::Nospace => {
                self.is_full = true;
                self.warnings.push(format!("the NOSPACE alarm of member {member:x} is not copied from etcd to raftkv"));
            }
            AlarmType::Corrupt => {
                self.problems
                    .push(format!("member {member:x} has a CORRUPT alarm; replace that member, and disarm the alarm"));
            }
        }
    }
}

/// Checks only the current keys, so that deleting a key in etcd solves its problem.
fn check_keys(state: &State, problems: &mut Vec<String>) {
    for (key, KeyValue { value, revisions }) in state.iter() {
        let mut report = |problem: String| problems.push(format!("key {}: {problem}", quote(key)));
        if key.len() > KEY_BYTES_MAX {
            report(format!("it has {} bytes, but the limit is {KEY_BYTES_MAX}", key.len()));
        }
        if value.len() > VALUE_BYTES_MAX {
            report(format!("its value has {} bytes, but the limit is {VALUE_BYTES_MAX}", value.len()));
        }
        if revisions.lease != 0 && state.leases().get(revisions.lease).is_none() {
            report(format!("its lease {:x} does not exist; delete the key, or write it again", revisions.lease));
        }
    }
}

fn key_value(kv: mvccpb::KeyValue) -> KeyValue {
    let revisions = Revisions {
        create: kv.create_revision.cast_unsigned(),
        modify: kv.mod_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        lease: kv.lease.cast_unsigned(),
    };
    KeyValue { value: kv.value, revisions }
}

fn decode<M: Message + Default>(bytes: &[u8]) -> io::Result<M> {
    M::decode(bytes).map_err(|error| corrupt(&format!("it is corrupt: {error}")))
}

fn quote(name: &[u8]) -> String {
    let (shown, rest) = name.split_at(name.len().min(QUOTED_BYTES_MAX));
    format!("\"{}\"{}", shown.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}
