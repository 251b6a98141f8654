//! Hashes and verifies passwords, and limits the rate at which they can be guessed.
//!
//! An argon2id hash takes about 40 ms and 19 MiB. So a member caches each verified password as an
//! HMAC, and HTTP Basic authentication costs no further hash. But a cache hit is fast, so an
//! attacker could send many guesses at once, and abandon those without a quick response. Therefore
//! the attempts of one address for one user hold a lock, and a cache miss keeps that lock until its
//! password has been hashed.
//!
//! ```text
//! the connection's last password ─▶ lock of (address, user) ─▶ cache ─▶ lock of address ─▶ hash
//! ```
//!
//! A connection that repeats its correct password does not wait, and each address has one place in
//! the queue for a hash.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use argon2::Argon2;
use argon2::password_hash::PasswordVerifier;
use hmac::digest::CtOutput;
use hmac::{Hmac, KeyInit, Mac};
use parking_lot::Mutex;
use raftkv_base::{KeyedLocks, blocking};
use sha2::Sha256;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::policy::Hasher;
use crate::command::PasswordHash;
use crate::service::{AuditEvent, AuditOutcome, Error, Session};

/// The memory that computing one hash takes. argon2 gives it in KiB.
const HASH_BYTES: u64 = argon2::Params::DEFAULT_M_COST as u64 * 1024;
const CONCURRENT_HASHES_MAX: u64 = 2;

/// Maximum number of queued hashes per address, and in total. Additional attempts are rejected.
/// Half of the total is reserved for the first hash of each address, so that a few addresses cannot
/// lock out the others.
const QUEUED_PER_ADDRESS_MAX: usize = 64;
const QUEUED_MAX: usize = 1024;

/// How long an attempt may wait behind other attempts with the same address and user.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a cache miss keeps its lock if the hashing queue is full. Unknown user names wait just
/// as long, or the delay would reveal which users exist.
const REJECTED_LOCK_TIME: Duration = Duration::from_secs(1);

/// Memory for the task of an attempt, which outlives a canceled request.
const ATTEMPT_BYTES: usize = 2 << 10;

/// The HMAC of a stored hash, which has a unique salt, and a password. Comparing two takes constant
/// time.
type PasswordDigest = CtOutput<Hmac<Sha256>>;

/// The password that a connection has used last, if it was correct.
#[derive(Default)]
pub struct LastPassword(Mutex<Option<PasswordDigest>>);

impl fmt::Debug for LastPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LastPassword")
    }
}

impl LastPassword {
    /// Returns whether `digest` is that of the last password.
    ///
    /// A mismatch clears the last password. Behind a proxy, other clients share the connection, and
    /// could otherwise guess without a rate limit.
    fn confirms(&self, digest: &PasswordDigest) -> bool {
        let mut last = self.0.lock();
        let is_same = last.as_ref() == Some(digest);
        if !is_same {
            *last = None;
        }
        is_same
    }
}

/// A password that a client has sent.
#[derive(Clone, Copy)]
pub(crate) struct PasswordAttempt<'a> {
    /// The session in whose name a failure is audited.
    pub session: Session<'a>,
    pub address: IpAddr,
    pub user: &'a str,
    pub password: &'a [u8],
    pub last: &'a LastPassword,
}

/// The cache of verified passwords, and the queue for hashing.
pub(crate) struct Passwords {
    pub hasher: Hasher,
    /// Keyed with random bytes, which never leave the process.
    hmac: Hmac<Sha256>,
    /// The verified password of each user that has logged in.
    cache: Mutex<BTreeMap<String, PasswordDigest>>,
    user_locks: KeyedLocks<(IpAddr, String)>,
    address_locks: KeyedLocks<IpAddr>,
    /// One permit for each hash that waits or runs.
    queued: Semaphore,
    /// One permit for each hash that runs.
    hashing: Semaphore,
}

impl Passwords {
    /// Concurrent hashes take at most `memory_bytes`, but one can always run.
    pub fn new(hasher: Hasher, memory_bytes: u64) -> Arc<Self> {
        Arc::new(Passwords {
            hasher,
            hmac: Hmac::new_from_slice(&random_bytes()).expect("HMAC accepts any key length"),
            cache: Mutex::default(),
            user_locks: KeyedLocks::default(),
            address_locks: KeyedLocks::default(),
            queued: Semaphore::new(QUEUED_MAX),
            hashing: Semaphore::new((memory_bytes / HASH_BYTES).clamp(1, CONCURRENT_HASHES_MAX) as usize),
        })
    }

    /// Hashes a new password with a random salt.
    pub async fn hash(self: &Arc<Self>, address: IpAddr, password: &[u8]) -> Result<PasswordHash, Error> {
        let passwords = self.clone();
        let password = password.to_vec();
        let hasher = self.hasher;
        // The task keeps its permit if the client leaves, because the hash still runs.
        let task = tokio::spawn(async move { passwords.queue_hashing(address, move || hasher.hash(&password)).await });
        blocking::finished(task).await
    }

    /// Returns whether a password matches `stored`. If there is no stored hash, failing takes as
    /// long as for a wrong password.
    pub async fn verify(
        self: &Arc<Self>,
        attempt: PasswordAttempt<'_>,
        stored: Option<&PasswordHash>,
    ) -> Result<bool, Error> {
        let hash = stored.map_or("", |stored| &stored.0);
        // The length separates the two inputs. Otherwise an empty hash and a password that starts
        // with another hash would have the same digest as that hash and the rest of the password.
        let hmac = self.hmac.clone().chain_update(hash.len().to_le_bytes()).chain_update(hash);
        let digest = hmac.chain_update(attempt.password).finalize();
        if attempt.last.confirms(&digest) {
            return Ok(true);
        }
        // Boxed, so that this rare branch does not enlarge every request's future.
        let is_correct = Box::pin(self.verify_with_lock(attempt, stored, digest.clone())).await?;
        *attempt.last.0.lock() = is_correct.then_some(digest);
        Ok(is_correct)
    }

    async fn verify_with_lock(
        self: &Arc<Self>,
        PasswordAttempt { session, address, user, password, .. }: PasswordAttempt<'_>,
        stored: Option<&PasswordHash>,
        digest: PasswordDigest,
    ) -> Result<bool, Error> {
        let lock = self.user_locks.of((network(address), user.to_owned())).lock_owned();
        let lock = timeout(LOCK_TIMEOUT, lock).await.map_err(|_| Error::TooManyLogins)?;
        if self.cache.lock().get(user) == Some(&digest) {
            return Ok(true);
        }

        let charge = session.account().charge(ATTEMPT_BYTES);
        let passwords = self.clone();
        let user = user.to_owned();
        let password = password.to_vec();
        let stored = stored.cloned();
        let service = session.service.clone();
        let caller = session.caller.clone();
        // The task keeps the lock and logs a failure even if the client leaves.
        let task = tokio::spawn(async move {
            let hasher = passwords.hasher;
            let has_password = stored.is_some();
            let verified = passwords.queue_hashing(address, move || matches(&password, stored.as_ref(), hasher)).await;
            if verified == Ok(true) {
                passwords.cache.lock().insert(user, digest);
            } else {
                // Do not log an unknown name. It may be a password that was typed into the wrong
                // field.
                let user = has_password.then_some(&*user);
                let action = match verified {
                    Ok(_) => format_args!("login failed: wrong user name or password"),
                    Err(_) => format_args!("login failed: too many attempts"),
                };
                service.session(&caller).record_for(user, AuditEvent::Login, AuditOutcome::Denied, action);
                if verified.is_err() {
                    sleep(REJECTED_LOCK_TIME).await;
                }
            }
            drop((lock, charge));
            verified
        });
        blocking::finished(task).await
    }

    /// Runs a hash on another thread, after those that the address has queued before.
    async fn queue_hashing<T: Send + 'static>(
        &self,
        address: IpAddr,
        hash: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let lock = self.address_locks.of(network(address));
        let own_max = if self.queued.available_permits() > QUEUED_MAX / 2 { QUEUED_PER_ADDRESS_MAX } else { 1 };
        // Each queued hash of this address holds one reference to the lock.
        if Arc::strong_count(&lock) > own_max {
            return Err(Error::TooManyLogins);
        }
        let _place = self.queued.try_acquire().map_err(|_| Error::TooManyLogins)?;

        let _lock = lock.lock().await;
        let _permit = self.hashing.acquire().await.expect("the semaphore is never closed");
        Ok(blocking::run(hash).await)
    }
}

fn matches(password: &[u8], stored: Option<&PasswordHash>, hasher: Hasher) -> bool {
    let Some(stored) = stored else {
        // Take as long as for an existing user.
        std::hint::black_box(hasher.hash(password));
        return false;
    };
    if stored.bcrypt_cost().is_some() {
        // As in etcd, only the first 72 bytes count.
        return bcrypt::verify(password, &stored.0).is_ok_and(|is_correct| is_correct);
    }
    Argon2::default().verify_password(password, &stored.0[..]).is_ok()
}

/// Returns the part of an address that one client cannot vary. An IPv6 client has a /64 network.
fn network(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("the system provides random numbers");
    bytes
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::task::unconstrained;

    use super::*;
    use crate::testing::Member;

    /// Returns the verdict if it needs no waiting.
    fn at_once(verified: impl Future<Output = Result<bool, Error>>) -> Option<bool> {
        unconstrained(verified).now_or_never().map(Result::unwrap)
    }

    /// The attacker abandons each guess that is not confirmed at once.
    #[tokio::test]
    async fn abandoned_guess_delays_only_its_own_address() {
        let member = Member::start();
        let session = member.session();
        let passwords = Passwords::new(Hasher::Argon2id, u64::MAX);
        let stored = Hasher::Argon2id.hash(b"correct");
        let [logged_in, attacker, other] = Default::default();
        let verify = |address: u8, password: &'static str, last| {
            let address = IpAddr::from([10, 0, 0, address]);
            passwords.verify(
                PasswordAttempt { session, address, user: "app", password: password.as_bytes(), last },
                Some(&stored),
            )
        };
        assert!(verify(1, "correct", &logged_in).await.unwrap());
        assert_eq!(at_once(verify(1, "wrong", &attacker)), None);
        let mut next_guess = pin!(verify(1, "correct", &attacker));
        assert_eq!(at_once(&mut next_guess), None, "the cache confirms nothing before the last guess is hashed");
        assert_eq!(at_once(verify(1, "correct", &logged_in)), Some(true));
        assert_eq!(at_once(verify(2, "correct", &other)), Some(true));
        assert!(next_guess.await.unwrap());
    }

    /// The attacker has found its own hash in a backup.
    #[tokio::test]
    async fn last_password_confirms_no_other_user() {
        let member = Member::start();
        let session = member.session();
        let passwords = Passwords::new(Hasher::Argon2id, u64::MAX);
        let stored = Hasher::Argon2id.hash(b"own");
        let last = LastPassword::default();
        let own =
            PasswordAttempt { session, address: [10, 0, 0, 1].into(), user: "app", password: b"own", last: &last };
        assert_eq!(passwords.verify(own, Some(&stored)).await, Ok(true));
        let forged = format!("{}own", stored.0);
        assert_eq!(
            passwords.verify(PasswordAttempt { user: "root", password: forged.as_bytes(), ..own }, None).await,
            Ok(false)
        );
    }

    #[tokio::test]
    async fn full_queues_of_some_addresses_admit_another() {
        let member = Member::start();
        let session = member.session();
        let passwords = Passwords::new(Hasher::Argon2id, u64::MAX);
        let last = LastPassword::default();
        let busy = passwords.hashing.acquire_many(CONCURRENT_HASHES_MAX as u32).await.unwrap();
        let users: Vec<String> = (0..=QUEUED_PER_ADDRESS_MAX).map(|number| number.to_string()).collect();
        let verify = |address: u8, user| {
            passwords.verify(
                PasswordAttempt { session, address: [10, 0, 0, address].into(), user, password: b"x", last: &last },
                None,
            )
        };
        for address in (0..20).filter(|address| *address != 2) {
            users[1..].iter().for_each(|user| assert_eq!(at_once(verify(address, user)), None));
        }
        assert_eq!(verify(1, &users[0]).await, Err(Error::TooManyLogins));
        let mut other = pin!(verify(2, &users[0]));
        assert_eq!(at_once(&mut other), None);
        drop(busy);
        assert_eq!(other.await, Ok(false));
        assert!(passwords.queued.available_permits() < QUEUED_MAX * 3 / 4, "it has not waited for the whole queue");
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_rejects_users_and_other_names_alike() {
        let member = Member::start();
        let passwords = Passwords::new(Hasher::Argon2id, u64::MAX);
        let stored = Hasher::Argon2id.hash(b"own");
        let last = LastPassword::default();
        let address = [10, 0, 0, 1].into();
        let own = PasswordAttempt { session: member.session(), address, user: "app", password: b"own", last: &last };
        assert_eq!(passwords.verify(own, Some(&stored)).await, Ok(true));
        let _full = passwords.queued.acquire_many(QUEUED_MAX as u32).await.unwrap();
        for (user, stored, failures) in [("app", Some(&stored), 1), ("unknown", None, 2)] {
            let began = tokio::time::Instant::now();
            let verified = passwords.verify(PasswordAttempt { user, password: b"guess", ..own }, stored).await;
            assert_eq!((verified, began.elapsed()), (Err(Error::TooManyLogins), REJECTED_LOCK_TIME));
            // The metrics need no credentials.
            assert_eq!(member.service.audit_counts().into_values().sum::<u64>(), failures);
        }
    }

    #[test]
    fn bcrypt_hash_checks_the_first_72_bytes() {
        let stored = PasswordHash(bcrypt::hash([b'p'; 72], 4).unwrap());
        let verdicts = [0, 71, 72, 73].map(|len| matches(&vec![b'p'; len], Some(&stored), Hasher::Argon2id));
        assert_eq!(verdicts, [false, false, true, true]);
    }

    #[test]
    fn ipv6_client_is_known_by_its_network() {
        assert_eq!(network("1:2:3:4:5:6:7:8".parse().unwrap()).to_string(), "1:2:3:4::");
    }
}
