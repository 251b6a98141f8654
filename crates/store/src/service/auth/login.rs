//! Authentication: finds the user that a password or a token names.
//!
//! Wrong credentials are not an error here. They yield a [`Login`] with `Proof::Invalid`, and the
//! store denies its requests. While authentication is off, the store ignores the proof. So a client
//! can start sending its password before an operator enables authentication.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftkv_base::rare_paths::{Threshold, count_reached};
use raftkv_log::Handle;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

use super::passwords::{LastPassword, PasswordAttempt, Passwords, random_bytes};
use super::policy::{LoginPolicy, TokenTtl};
use crate::clocks::StoreInstant;
use crate::command::{Command, PASSWORD_BYTES_MAX, Proof, TokenHash, is_valid_name};
use crate::service::watch::Watchers;
use crate::service::{AuditEvent, AuditOutcome, Caller, Consistency, Error, Login, Result, Session};
use crate::state::{AuthError, Denial, Requirement, Token};
use crate::state_machine::Store;

/// The response to a wrong password waits this long.
const FAILURE_DELAY: Duration = Duration::from_secs(1);

/// How often a member checks whether the tokens in use have ended or need a renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// A token is 32 random bytes in hexadecimal. With [`TokenTtl::SinceLogin`], a dot and its deadline
/// on the store's clock follow. The stored hash covers both, so a client cannot move the deadline.
const TOKEN_DIGITS: usize = 64;

/// The most tokens that one command renews. Further tokens wait for the next command.
const RENEWED_TOKENS_MAX: Threshold = Threshold { normal: 10_000, tiny: 1 };

/// What a client sends to prove that it is a user.
#[derive(Clone, Copy)]
#[allow(missing_docs, reason = "each variant's comment covers its fields")]
pub enum Credentials<'a> {
    /// A user name and a password. `last` remembers the connection's previous password, so that a
    /// repeated password is not hashed again.
    Password { user: &'a [u8], password: &'a [u8], last: &'a LastPassword },
    /// A token from an earlier login.
    Token(&'a [u8]),
}

/// The local state of the logins at one member.
pub(crate) struct Logins {
    pub passwords: Arc<Passwords>,
    token_ttl: Option<TokenTtl>,
    /// The tokens that a request has used since their last renewal, or that an open stream holds.
    tokens: Mutex<BTreeMap<TokenHash, Arc<Login>>>,
    /// Wakes the idle streams when a login may have ended.
    revoked: watch::Sender<()>,
}

impl Logins {
    pub fn new(LoginPolicy { hasher, token_ttl }: LoginPolicy, hashing_bytes: u64) -> Self {
        let passwords = Passwords::new(hasher, hashing_bytes);
        Logins { passwords, token_ttl, tokens: Mutex::default(), revoked: watch::Sender::default() }
    }

    /// Wakes the idle streams whose login may have ended. A busy stream checks its login with each
    /// message.
    pub async fn notify_revocations(&self, log: &Handle<Store>, watchers: &Watchers) {
        let mut known_version = 0;
        loop {
            sleep(RENEWAL_INTERVAL).await;
            // List the tokens before copying the state. Otherwise a token that is issued in between
            // would seem to have ended.
            let hashes = Vec::from_iter(self.tokens.lock().keys().copied());
            let auth = log.read_stale(|state| state.auth().clone());
            let mut ended = BTreeSet::new();
            for hash in &hashes {
                if auth.tokens().get(hash).is_none() {
                    let removed = self.tokens.lock().remove(hash);
                    if removed.as_ref().is_some_and(is_held_by_client) {
                        ended.insert(*hash);
                    }
                }
            }

            // The task that dispatches changes to watchers wakes all of them after a change of
            // users. It does not notice when a token ends, so wake that token's watchers here.
            if !ended.is_empty() {
                watchers.wake_holders_of(&ended);
            }
            if !ended.is_empty() || auth.version() != known_version {
                known_version = auth.version();
                self.revoked.send_replace(());
            }
        }
    }

    /// Renews the tokens that are in use.
    pub async fn renew_tokens(&self, log: &Handle<Store>) {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            let (tokens, summary) = log.read_stale(|store| (store.auth().tokens().clone(), store.summary()));
            // The store's clock advances only with log entries. But this member checks `SinceUse`
            // against the current time, so it must also renew by that time.
            let now = match self.token_ttl {
                Some(TokenTtl::SinceUse(_)) => summary.time_at(log.now()).clock,
                Some(TokenTtl::SinceLogin(_)) | None => summary.time.clock,
            };
            let is_due = |hash: &TokenHash| tokens.needs_renewal(hash, now);
            let due = Vec::from_iter(self.tokens.lock().keys().copied().filter(is_due).take(RENEWED_TOKENS_MAX.get()));
            if due.is_empty() {
                continue;
            }

            let command = Command::RenewTokens(due.clone()).encode().expect("the list is limited");
            match log.write(command).await {
                Ok(_) => {
                    count_reached("login: tokens are renewed");
                    let due = BTreeSet::<_>::from_iter(due);
                    // Forget the renewed tokens that no client holds. Their next use adds them
                    // again.
                    self.tokens.lock().retain(|hash, login| is_held_by_client(login) || !due.contains(hash));
                }
                Err(error) => debug!(%error, "cannot renew tokens; retrying"),
            }
        }
    }
}

/// Returns whether a request or a stream holds a login, besides the map in [`Logins`].
fn is_held_by_client(login: &Arc<Login>) -> bool {
    Arc::strong_count(login) > 1
}

/// Returns whether a token looks like those from [`Session::issue_token`].
fn is_well_formed(token: &[u8]) -> bool {
    let is_complete = token.len() == TOKEN_DIGITS || deadline_of(token).is_some();
    is_complete && token[..TOKEN_DIGITS].iter().all(u8::is_ascii_hexdigit)
}

fn deadline_of(token: &[u8]) -> Option<StoreInstant> {
    str::from_utf8(token.get(TOKEN_DIGITS..)?.strip_prefix(b".")?).ok()?.parse().ok().map(StoreInstant)
}

impl Session<'_> {
    /// Returns this caller with the login that `credentials` prove, instead of its previous one.
    ///
    /// Fails only if this member cannot decide: it is overloaded, or cannot catch up with a leader.
    pub async fn log_in(&self, credentials: Credentials<'_>) -> std::result::Result<Caller, Error> {
        if self.service.auth_startup.lacks_users() {
            self.service.caught_up().await?;
        }
        let login = match credentials {
            Credentials::Token(token) => self.token_login(token).await?,
            Credentials::Password { user, password, last } => {
                let user = str::from_utf8(user).ok().filter(|user| is_valid_name(user)).unwrap_or_default();
                // A longer password is wrong in any case. Truncate it, so that it takes little
                // memory while it waits to be hashed.
                let password = &password[..password.len().min(PASSWORD_BYTES_MAX + 1)];
                let attempt =
                    PasswordAttempt { session: *self, address: self.caller.address.ip(), user, password, last };
                let proof = self.prove(attempt).await?;
                Arc::new(Login { user: user.to_owned(), proof, token: None, deadline: None })
            }
        };
        Ok(Caller { login: Some(login), ..self.caller.clone() })
    }

    /// Checks the caller's login, for a protocol in which a client logs in with a command.
    ///
    /// This rejects wrong credentials even while authentication is off, so that an operator can test
    /// the clients first. Only a store without users accepts any credentials.
    pub async fn check_login(&self) -> std::result::Result<(), Error> {
        self.authorize(Requirement::User).await?;
        let is_wrong = self.caller.identity().proof == Proof::Invalid;
        if is_wrong && self.service.log.read_stale(|store| store.auth().users().next().is_some()) {
            // `prove` has skipped the delay, because other protocols do not reveal the result.
            sleep(FAILURE_DELAY).await;
            return Err(Error::Apply(Denial::InvalidCredentials.into()));
        }
        Ok(())
    }

    /// Verifies a password, and returns a new token for its user.
    pub async fn issue_token(&self, user: &str, password: &str, last: &LastPassword) -> Result<String> {
        if !self.service.is_auth_enabled() && !self.auth_status(Consistency::Linearizable).await?.value.is_enabled {
            return Err(AuthError::NotEnabled.into());
        }
        let credentials = Credentials::Password { user: user.as_bytes(), password: password.as_bytes(), last };
        let caller = self.log_in(credentials).await?;

        let mut token = raftkv_base::hex(&random_bytes());
        if let Some(TokenTtl::SinceLogin(ttl)) = self.service.logins.token_ttl {
            // The clock of a member that has just started is behind. Catch up first, or the token
            // would expire too early.
            self.wait_for(Consistency::Linearizable).await?;
            token += &format!(".{}", self.service.now().clock.after(ttl.as_millis() as u64).0);
        }
        let command = Command::IssueToken(Sha256::digest(&token).into());
        let issued = self.service.session(&caller).write(command, None).await?;
        Ok(issued.map(|_| token))
    }

    /// Revokes the token that the caller has sent. Without a valid token, it does nothing.
    pub async fn log_out(&self) -> Result<()> {
        let Some(hash) = self.caller.login.as_ref().and_then(|login| login.token) else { return Ok(self.now(())) };
        Ok(self.write(Command::RevokeToken(hash), None).await?.map(drop))
    }

    /// Waits until the caller's login has ended, and returns the denial. That takes up to 1 s after
    /// this member has applied the revocation.
    pub async fn until_revoked(&self) -> Error {
        let mut revoked = self.service.logins.revoked.subscribe();
        loop {
            if let Err(denial) = self.check(Requirement::User) {
                return Error::Apply(denial.into());
            }
            revoked.changed().await.expect("the service has the sender");
        }
    }

    /// Returns whether the caller's token has passed its deadline since its stream began.
    pub fn has_expired_token(&self) -> bool {
        self.is_past(self.caller.login.as_ref().and_then(|login| login.deadline))
    }

    fn is_past(&self, deadline: Option<StoreInstant>) -> bool {
        deadline.is_some_and(|deadline| deadline < self.service.now().clock)
    }

    async fn token_login(&self, token: &[u8]) -> std::result::Result<Arc<Login>, Error> {
        let deadline = deadline_of(token);
        if self.is_past(deadline) {
            return Ok(Login::invalid());
        }
        let hash = Sha256::digest(token).into();
        if let Some(login) = self.find_token(&hash, deadline) {
            return Ok(login);
        }
        // No member can have issued a malformed token, so there is no need to catch up. A proxy may
        // have passed on its own token, for example.
        if !is_well_formed(token) {
            return Ok(Login::invalid());
        }
        self.catch_up_before_rejecting().await?;
        Ok(self.find_token(&hash, deadline).unwrap_or_else(Login::invalid))
    }

    fn find_token(&self, hash: &TokenHash, deadline: Option<StoreInstant>) -> Option<Arc<Login>> {
        self.service.log.read_stale(|state| {
            let token @ Token { user, auth_version, .. } = state.auth().tokens().get(hash)?;
            if let Some(TokenTtl::SinceUse(ttl)) = self.service.logins.token_ttl {
                let now = state.summary().time_at(self.service.log.now()).clock;
                if Duration::from_millis(token.age_millis(now)) > ttl {
                    return None;
                }
            }
            let proof = Proof::Login { auth_version: *auth_version };
            let login = || Login { user: user.clone(), proof, token: Some(*hash), deadline };
            Some(self.service.logins.tokens.lock().entry(*hash).or_insert_with(|| Arc::new(login())).clone())
        })
    }

    /// Verifies a password. After a mismatch, the member catches up with the leader, and verifies
    /// the password again if the stored hash has changed.
    async fn prove(&self, attempt: PasswordAttempt<'_>) -> std::result::Result<Proof, Error> {
        let look_up =
            || self.service.log.read_stale(|state| (state.auth().version(), state.auth().user(attempt.user).cloned()));
        let (auth_version, user) = look_up();
        let stored = user.as_ref().and_then(|user| user.password.as_ref());
        // The password of an unknown user is hashed only so that the response time does not reveal
        // which users exist. Skip that for a client that may do everything, including listing
        // users.
        let skips_hash = stored.is_none() && self.ignores_credentials();
        if !skips_hash && self.service.logins.passwords.verify(attempt, stored).await? {
            return Ok(self.accept(attempt.user, auth_version));
        }
        // Many clients log in on each connection. If their password is ignored anyway, they must not
        // wait for a leader.
        if !self.ignores_credentials() || self.service.leadership().leader.is_some() {
            self.catch_up_before_rejecting().await?;
        }
        let (auth_version, user) = look_up();
        let current = user.as_ref().and_then(|user| user.password.as_ref());
        if current != stored && self.service.logins.passwords.verify(attempt, current).await? {
            count_reached("login: the password is correct only after catching up");
            return Ok(self.accept(attempt.user, auth_version));
        }
        if self.service.is_auth_enabled() {
            sleep(FAILURE_DELAY).await;
        }
        Ok(Proof::Invalid)
    }

    /// Returns the proof of a correct password, and writes an audit event. There is no event if the
    /// connection is already logged in as this user, or if authentication is off.
    fn accept(&self, user: &str, auth_version: u64) -> Proof {
        if self.account().user() != Some(user) && self.service.is_auth_enabled() {
            self.record_for(Some(user), AuditEvent::Login, AuditOutcome::Ok, format_args!("log in"));
        }
        Proof::Login { auth_version }
    }

    /// Catches up, because another member may just have issued the token or changed the password.
    ///
    /// This is necessary even if authentication is off here, because this member may have been down
    /// when an operator enabled it. If authentication still appears to be off, a failure to catch
    /// up is ignored, so the login succeeds even without a quorum.
    async fn catch_up_before_rejecting(&self) -> std::result::Result<(), Error> {
        let caught_up = self.service.caught_up().await;
        if self.ignores_credentials() { Ok(()) } else { caught_up }
    }

    fn ignores_credentials(&self) -> bool {
        self.caller.has_open_access && !self.service.is_auth_enabled()
    }
}

#[cfg(test)]
mod tests;
