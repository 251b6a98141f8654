//! An administrator who keeps changing a user's password and permissions, and clients that log in as
//! that user meanwhile.
//!
//! Each response has the index of the state that it comes from. The model's users at that index
//! decide whether the request had to be permitted or denied.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use argon2::password_hash::PasswordHasher;
use argon2::{Argon2, Params};
use bytes::Bytes;
use fastrand::Rng;
use raftkv_base::rare_paths::count_reached;
use raftkv_store::command::ROOT;
use raftkv_store::{
    Access, ApplyError, AuthChange, Bounds, Caller, Consistency, Credentials, Error, Failed, KeyRange, LastPassword,
    Login, PasswordHash, Revisioned, Service, WatchPosition, testing,
};
use tokio::time::{sleep, timeout};

use crate::workloads::operations::{CLIENT_TIMEOUT, service};
use crate::workloads::watchers::CheckedWatcher;
use crate::world::faults::pick;
use crate::world::{Millis, Shared, lock, sleep_random};

const USER: &str = "app";
const ROLE: &str = "tenant";
/// The clients in `operations` write these keys, too.
const KEYS: [&[u8]; 2] = [b"m/a", b"m/b"];

thread_local! {
    /// Whether the run on this thread enables authentication.
    pub static HAS_USERS: Cell<bool> = const { Cell::new(false) };
}

/// Returns the unrestricted identity that the administrator and the other workloads use.
pub fn caller() -> Caller {
    Caller { login: HAS_USERS.get().then(|| Login::certificate(ROOT)), ..testing::caller() }
}

/// Starts the administrator and the user's clients. They stop at the time `until`.
pub fn start(world: &Shared, clients: u64, until: Millis) {
    let passwords = Arc::default();
    let client =
        || Client { world: world.clone(), rng: lock(world).rng.fork(), passwords: Arc::clone(&passwords), until };
    tokio::spawn(client().administer());
    for _ in 0..clients {
        tokio::spawn(client().run());
    }
}

/// A client. Its methods return `None` when the run is over, or when a request has failed.
struct Client {
    world: Shared,
    rng: Rng,
    /// The passwords that the administrator has chosen, by hash. None is used twice.
    passwords: Arc<Mutex<BTreeMap<String, String>>>,
    until: Millis,
}

impl Client {
    async fn service(&mut self) -> Option<Service> {
        service(&self.world, self.until, &mut self.rng).await
    }

    async fn administer(mut self) -> Option<()> {
        self.change(AuthChange::AddUser { user: ROOT.into(), password: None }).await?;
        self.change(AuthChange::GrantRole { user: ROOT.into(), role: ROOT.into() }).await?;
        self.change(AuthChange::Enable).await?;
        let add_user = AuthChange::AddUser { user: USER.into(), password: None };
        let add_role = AuthChange::AddRole { role: ROLE.into() };
        let grant_role = AuthChange::GrantRole { user: USER.into(), role: ROLE.into() };
        let set_password = AuthChange::SetPassword { user: USER.into(), password: None };
        let all_keys = Bounds::of(&KeyRange::Prefix(b"m/".into()));
        let grant =
            |keys: &Bounds, access| AuthChange::GrantPermission { role: ROLE.into(), keys: keys.clone(), access };
        let grant_all = grant(&all_keys, Access::ReadWrite);
        let mut grants = vec![&add_user, &add_role, &grant_role, &grant_all];
        loop {
            for change in grants {
                self.change(change.clone()).await?;
            }
            // The longest pause lets tokens get old enough for a renewal.
            let pause_millis = pick(&mut self.rng, &[100, 100, 100, 500, 500, 500, 1500, 1500, 1500, 15_000]);
            sleep_random(&self.world, pause_millis / 2..pause_millis).await;
            let one_key = Bounds::of(&KeyRange::One(KEYS[0].into()));
            let access = pick(&mut self.rng, &[Access::Read, Access::Write]);
            let revocation;
            (revocation, grants) = match self.rng.u32(0..10) {
                0 => (AuthChange::DeleteUser { user: USER.into() }, vec![&add_user, &grant_role]),
                1 => (AuthChange::DeleteRole { role: ROLE.into() }, vec![&add_role, &grant_all, &grant_role]),
                2 => (AuthChange::RevokeRole { user: USER.into(), role: ROLE.into() }, vec![&grant_role]),
                3 => (AuthChange::RevokePermission { role: ROLE.into(), keys: all_keys.clone() }, vec![&grant_all]),
                4 => (grant(&all_keys, access), vec![&grant_all]),
                5 => (grant(&one_key, access), vec![]),
                _ => (set_password.clone(), vec![&set_password]),
            };
            self.change(revocation).await?;
            sleep_random(&self.world, 1..300).await;
        }
    }

    /// Repeats a change until the store applies or rejects it. Each attempt has a new password.
    async fn change(&mut self, mut change: AuthChange) -> Option<()> {
        loop {
            if let AuthChange::AddUser { password, .. } | AuthChange::SetPassword { password, .. } = &mut change {
                *password = Some(self.new_password());
            }
            let service = self.service().await?;
            let outcome = timeout(CLIENT_TIMEOUT, service.session(&caller()).change_auth(change.clone())).await;
            if let Ok(Ok(_) | Err(Failed { error: Error::Apply(ApplyError::Auth(_)), .. })) = outcome {
                return Some(());
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns a hash with the lowest cost, so that verifying it takes only simulated time.
    fn new_password(&mut self) -> PasswordHash {
        let password = self.rng.u64(..).to_string();
        let argon2 = Argon2::from(Params::new(8, 1, 1, None).expect("these are the minimums"));
        let hash = argon2.hash_password_with_salt(password.as_bytes(), b"simulation").expect("the salt is valid");
        self.passwords.lock().expect("no panic").insert(hash.to_string(), password);
        PasswordHash(hash.to_string())
    }

    async fn run(mut self) {
        let last = LastPassword::default();
        let mut password = None;
        while let Some(service) = self.service().await {
            // Sometimes the client retries its previous password, which a cache may still have.
            if self.rng.u32(0..5) > 0 {
                password = lock(&self.world).oracle.model().auth.password(USER).cloned();
            }
            // Skip a member that does not know the user. Its dummy hash would take real time.
            if let Some(password) =
                password.clone().filter(|_| service.state().is_some_and(|state| state.auth().user(USER).is_some()))
                && let Ok(Some((user, token_index))) =
                    timeout(CLIENT_TIMEOUT, self.log_in(&service, &password, &last)).await
            {
                timeout(CLIENT_TIMEOUT, self.send_requests(&user, &password, token_index)).await.ok();
            }
            sleep_random(&self.world, 1..200).await;
        }
    }

    /// Returns the caller, and the index of the entry that has issued its token, or 0.
    async fn log_in(
        &mut self,
        service: &Service,
        password: &PasswordHash,
        last: &LastPassword,
    ) -> Option<(Caller, u64)> {
        let text = self.passwords.lock().expect("no panic")[&password.0].clone();
        let anonymous = Caller { has_open_access: false, ..testing::caller() };
        let session = service.session(&anonymous);
        if self.rng.u32(0..4) == 0 {
            let Revisioned { header, value: token } = session.issue_token(USER, &text, last).await.ok()?;
            let user = self.service().await?.session(&anonymous).log_in(Credentials::Token(token.as_bytes())).await;
            return Some((user.ok()?, header.index));
        }
        let is_revoked = || lock(&self.world).oracle.auth_at(service.position().index).is_revoked(USER, password);
        let was_revoked = is_revoked();
        let credentials = Credentials::Password { user: USER.as_bytes(), password: text.as_bytes(), last };
        let user = session.log_in(credentials).await;
        if was_revoked {
            count_reached("users: a login has a revoked password");
        } else if is_revoked() {
            count_reached("users: the password changes during a login");
        }
        Some((user.ok()?, 0))
    }

    /// Reads, writes and watches with one login, also after a request was denied.
    async fn send_requests(&mut self, user: &Caller, password: &PasswordHash, token_index: u64) -> Option<()> {
        let key = pick(&mut self.rng, &KEYS);
        let watched = self.service().await?;
        let watcher = watched.session(user).watch(KeyRange::One(key.into()), None).await;
        let mut watcher = watcher.ok().map(|Revisioned { header, value }| {
            CheckedWatcher::new(&self.world, &watched, value, WatchPosition::start_of(header.revision + 1))
        });
        for _ in 0..self.rng.u32(1..5) {
            let service = self.service().await?;
            let access = pick(&mut self.rng, &[Access::Read, Access::Read, Access::Write]);
            let response = if access == Access::Write {
                let value = Bytes::from(format!("user.{}", self.rng.u64(..)));
                lock(&self.world).oracle.sent_write(&value);
                service.session(user).put(key, &value).await.map(|written| written.header)
            } else {
                let consistency = pick(&mut self.rng, &[Consistency::Stale, Consistency::Linearizable]);
                service.session(user).get(key, None, consistency).await.map(|found| found.header)
            };
            match response {
                // A front end would first wait until this member has the token.
                Err(Failed { header: Some(header), .. }) if header.index < token_index => {}
                Ok(header) => self.check(header.index, password, access, key, true),
                Err(Failed { error: Error::Apply(ApplyError::Denied(_)), header, .. }) => {
                    self.check(header.expect("a state has denied it").index, password, access, key, false);
                }
                Err(_) => {}
            }
            sleep_random(&self.world, 1..300).await;
            if let Some(watcher) = &mut watcher {
                match watcher.read(&mut self.rng).await {
                    Ok(_) => self.check(watched.position().index, password, Access::Read, key, true),
                    Err(ApplyError::Denied(_)) => {
                        self.check(watched.position().index, password, Access::Read, key, false)
                    }
                    Err(_) => {}
                }
            }
        }
        if token_index > 0 && self.rng.bool() {
            self.service().await?.session(user).log_out().await.ok()?;
            watched.caught_up().await.ok()?;
            let is_readable = watcher?.read(&mut self.rng).await.is_ok();
            lock(&self.world).oracle.expect(!is_readable, || "a watcher outlives its token".to_owned());
        }
        Some(())
    }

    /// Checks the decision that a member has made at `index` about a client with this password.
    fn check(&self, index: u64, password: &PasswordHash, access: Access, key: &[u8], was_permitted: bool) {
        let mut world = lock(&self.world);
        let auth = world.oracle.auth_at(index);
        // This entry also changes users or roles, so its index does not tell which permissions
        // applied to the write. `ExpectedState::apply` checks each command in order.
        if access == Access::Write && world.oracle.auth_at(index - 1).version != auth.version {
            return;
        }
        let is_wrong = if was_permitted {
            count_reached("users: a request is permitted");
            // The client may have logged in at a member that is ahead of `index`, so a newer
            // password is valid.
            auth.is_revoked(USER, password) || !auth.permits(USER, access, key)
        } else {
            count_reached("users: a request is denied");
            // The member that verified the password may have applied a revocation after `index`.
            let is_current =
                [auth, &world.oracle.model().auth].iter().all(|auth| auth.password(USER) == Some(password));
            is_current && auth.permits(USER, access, key)
        };
        let decision = if was_permitted { "permitted" } else { "denied" };
        world.oracle.expect(!is_wrong, || format!("a user is wrongly {decision} to {access:?} at entry {index}"));
    }
}
