use std::pin::pin;

use argon2::password_hash::PasswordHasher;
use argon2::{Argon2, Params};
use raftkv_channels::{Commit, Request};
use raftkv_log::{LogPosition, Rejection, Timestamp};
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::*;
use crate::command::{AuthChange, Envelope, Identity, PasswordHash, ROOT};
use crate::state::{Results, TOKEN_TTL_MILLIS};
use crate::testing::{Member, caller};
use crate::{ApplyError, Denial, KeyRange, Requirement};

const ADMIN: Identity<'_> = Identity { user: ROOT, proof: Proof::Certificate, has_open_access: true };

impl Member {
    /// Applies a command that `root` has sent to another member.
    fn apply_as_root(&self, command: Command<'_>) {
        let envelope = Envelope { identity: Some(ADMIN), ..command.into() };
        self.apply(self.service.position().index + 1, envelope);
    }

    fn issue(&self, token: &str) {
        self.apply_as_root(Command::IssueToken(Sha256::digest(token).into()));
    }

    /// Sets the password of `root`, with the cheapest hash.
    fn set_password(&self, password: &str) {
        let argon2 = Argon2::from(Params::new(8, 1, 1, None).unwrap());
        let password = Some(PasswordHash(argon2.hash_password(password.as_bytes()).unwrap().to_string()));
        self.apply_as_root(Command::Auth(AuthChange::SetPassword { user: ROOT.into(), password }.into()));
    }

    fn set_clock(&self, now_millis: u64) {
        let index = self.service.position().index + 1;
        let payload = crate::testing::payload(index, Timestamp::default().after(now_millis), &Envelope::default());
        self.applier
            .apply([Commit::Apply { position: LogPosition { index, term: 1 }, payload, replies: vec![None] }])
            .unwrap();
    }

    fn has_token(&self, token: &str) -> bool {
        self.service.log.read_stale(|state| state.auth().tokens().get(&Sha256::digest(token).into()).is_some())
    }
}

/// Rejects a read barrier, as a member without a quorum does.
fn no_leader(_: &Member, barrier: Request<Results>) {
    match barrier {
        Request::Read { reply } => reply.send(Err(Rejection::NoLeader)).unwrap(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn token_expires_unless_it_is_used() {
    let mut member = Member::start();
    let (service, anonymous) = (member.service.clone(), caller());
    let log_in =
        async |token: &str| service.session(&anonymous).log_in(Credentials::Token(token.as_bytes())).await.unwrap();
    member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
    let tokens = ["early", "late", "streaming", "idle"];
    tokens.into_iter().for_each(|token| member.issue(token));
    let _stream = log_in("streaming").await;
    log_in("early").await;
    member.serve(sleep(2 * RENEWAL_INTERVAL), |_, request| panic!("an early renewal: {request:?}")).await;

    member.set_clock(TOKEN_TTL_MILLIS * 3 / 4);
    log_in("late").await;
    member.serve(sleep(2 * RENEWAL_INTERVAL), Member::commit).await;
    member.set_clock(TOKEN_TTL_MILLIS + 1);
    assert_eq!(tokens.map(|token| member.has_token(token)), [true, true, true, false]);
    member.set_clock(TOKEN_TTL_MILLIS * 7 / 4);
    member.serve(sleep(2 * RENEWAL_INTERVAL), Member::commit).await;
    member.set_clock(2 * TOKEN_TTL_MILLIS);
    assert_eq!(tokens.map(|token| member.has_token(token)), [false, false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn token_ends_with_the_ttl_of_its_member() {
    let minute = Duration::from_secs(60);
    for (ttl, valid_millis) in [(TokenTtl::SinceLogin(minute), 60_000), (TokenTtl::SinceUse(minute), 180_000)] {
        let logins = LoginPolicy { token_ttl: Some(ttl), ..LoginPolicy::default() };
        let mut member = Member::start_with(crate::AuthOptions { logins, ..Default::default() });
        let (service, anonymous) = (member.service.clone(), caller());
        let (session, last) = (service.session(&anonymous), LastPassword::default());
        member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
        member.set_password("secret");
        let token = member.serve(session.issue_token(ROOT, "secret", &last), Member::commit).await.unwrap().value;
        let is_valid = async |token: &str| {
            let caller = session.log_in(Credentials::Token(token.as_bytes())).await.unwrap();
            let is_valid = service.session(&caller).check(Requirement::User).is_ok();
            drop(caller);
            timeout(2 * RENEWAL_INTERVAL, service.logins.renew_tokens(&service.log)).await.unwrap_err();
            is_valid
        };
        let is_fixed = matches!(ttl, TokenTtl::SinceLogin(_));
        let stream = session.log_in(Credentials::Token(token.as_bytes())).await.ok().filter(|_| is_fixed);
        for now_millis in [60_000, 120_000, 180_001] {
            member.set_clock(now_millis);
            let found = member.serve(is_valid(&token), Member::commit).await;
            assert_eq!(found, now_millis <= valid_millis, "{ttl:?} at {now_millis}");
            assert!(stream.iter().all(|stream| service.session(stream).has_expired_token() != found));
        }
        assert!(!member.serve(is_valid(&format!("{token}0")), Member::commit).await, "a later deadline");
    }
}

/// The member was cut off for an hour, and could not renew the token.
#[tokio::test(start_paused = true)]
async fn expired_token_ends_its_idle_streams() {
    let member = Member::start();
    member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
    member.issue("token");
    let (service, caller) =
        (member.service.clone(), member.session().log_in(Credentials::Token(b"token")).await.unwrap());
    let session = service.session(&caller);
    let watch = async {
        let mut watcher = session.watch(KeyRange::ALL, Some(2)).await.unwrap().value;
        while watcher.read().is_ok() {
            watcher.changed().await;
        }
    };
    let _running = AbortOnDropHandle::new(tokio::spawn({
        let service = service.clone();
        async move { service.run().await }
    }));
    let mut streams = pin!(async { tokio::join!(session.until_revoked(), watch) });
    timeout(2 * RENEWAL_INTERVAL, &mut streams).await.unwrap_err();
    member.set_clock(TOKEN_TTL_MILLIS + 1);
    let (denial, ()) = timeout(2 * RENEWAL_INTERVAL, streams).await.unwrap();
    assert_eq!(denial, Error::Apply(Denial::InvalidCredentials.into()));
}

/// The new password also ends a token that another client holds.
#[tokio::test(start_paused = true)]
async fn change_of_users_wakes_other_watchers_once() {
    let mut member = Member::start();
    member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
    member.issue("token");
    let _stream = member.session().log_in(Credentials::Token(b"token")).await.unwrap();
    let service = member.service.clone();
    let root = Caller { login: Some(Login::certificate(ROOT)), ..caller() };
    let session = service.session(&root);
    let mut watcher = session.watch(KeyRange::ALL, Some(2)).await.unwrap().value;
    watcher.read().unwrap();

    let mut count_wakeups = async || {
        let mut wakeups = 0;
        while timeout(3 * RENEWAL_INTERVAL, watcher.changed()).await.is_ok() {
            watcher.read().unwrap();
            wakeups += 1;
        }
        wakeups
    };
    let change_password = async {
        // The dispatcher has not yet seen that authentication is on.
        count_wakeups().await;
        session.change_auth(AuthChange::SetPassword { user: ROOT.into(), password: None }).await.unwrap();
        count_wakeups().await
    };
    assert_eq!(member.serve(change_password, Member::commit).await, 1);
}

/// The client has logged in at the leader, and this follower has not applied that yet.
#[tokio::test]
async fn member_catches_up_before_it_rejects_a_token() {
    let mut member = Member::start();
    let (service, anonymous) = (member.service.clone(), caller());
    member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
    let request = async |token: &str| {
        let caller = service.session(&anonymous).log_in(Credentials::Token(token.as_bytes())).await?;
        Ok::<_, Error>(service.session(&caller).authorize(Requirement::Root).await?)
    };
    let new = "1".repeat(TOKEN_DIGITS);
    let unknown = "2".repeat(TOKEN_DIGITS);
    let catch_up = |member: &Member, barrier| {
        member.issue(&new);
        member.commit(barrier);
    };
    assert_eq!(member.serve(request(&new), catch_up).await, Ok(()));
    let denied = Err(ApplyError::Denied(Denial::InvalidCredentials).into());
    assert_eq!(member.serve(request(&unknown), Member::commit).await, denied);
    assert_eq!(member.serve(request(&unknown), no_leader).await, Err(Error::NotApplied(Rejection::NoLeader)));
}

/// The member was down when authentication was enabled, and knows no leader yet.
#[tokio::test]
async fn token_is_valid_at_member_that_missed_auth() {
    let mut member = Member::start();
    let (service, anonymous) = (member.service.clone(), caller());
    let session = service.session(&anonymous);
    let foreign = session.log_in(Credentials::Token(b"from a proxy"));
    member.serve(foreign, |_, request| panic!("a foreign token needs no leader: {request:?}")).await.unwrap();

    let token = raftkv_base::hex(&random_bytes());
    let without_quorum = member.serve(session.log_in(Credentials::Token(token.as_bytes())), no_leader).await;
    assert_eq!(without_quorum.unwrap().user(), None);

    let login = member.serve(session.log_in(Credentials::Token(token.as_bytes())), |member, barrier| {
        member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
        member.issue(&token);
        member.commit(barrier);
    });
    assert_eq!(login.await.unwrap().user(), Some(ROOT));
}

/// The password is changed while the read waits at its barrier.
#[tokio::test]
async fn read_is_checked_on_the_state_that_answers() {
    let mut member = Member::start();
    let (service, anonymous) = (member.service.clone(), caller());
    member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
    member.issue("token");
    let root = service.session(&anonymous).log_in(Credentials::Token(b"token")).await.unwrap();
    let session = service.session(&root);
    let read = member.serve(session.get(b"k", None, Consistency::Linearizable), |member, barrier| {
        member.apply_as_root(Command::Auth(AuthChange::SetPassword { user: ROOT.into(), password: None }.into()));
        member.commit(barrier);
    });
    assert_eq!(read.await.unwrap_err().error, ApplyError::Denied(Denial::InvalidCredentials).into());
}

/// The first client has a certificate, which would allow everything while authentication is off.
#[tokio::test]
async fn new_cluster_enables_auth_before_first_write() {
    let mut member = Member::start_with_auth();
    let (service, app) = (member.service.clone(), Caller { login: Some(Login::certificate("app")), ..caller() });
    let written = member.serve(service.session(&app).put(b"k", b"v"), Member::commit).await;
    assert_eq!(written.unwrap_err().error, ApplyError::Denied(Denial::UnknownUser).into());
}

/// This member learns of the new password when it catches up.
#[tokio::test(start_paused = true)]
async fn only_wrong_password_is_delayed_and_denied() {
    let new = "x".repeat(PASSWORD_BYTES_MAX);
    let longer = format!("{new}x");
    for (password, proof, outcome, delay) in [
        ("old", Proof::Login { auth_version: 2 }, AuditOutcome::Ok, Duration::ZERO),
        (&new[..], Proof::Login { auth_version: 3 }, AuditOutcome::Ok, Duration::ZERO),
        (&longer[..], Proof::Invalid, AuditOutcome::Denied, FAILURE_DELAY),
    ] {
        let mut member = Member::start();
        let (service, anonymous, last) = (member.service.clone(), caller(), LastPassword::default());
        let session = service.session(&anonymous);
        member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
        member.set_password("old");
        let start = Instant::now();
        let credentials = Credentials::Password { user: b"root", password: password.as_bytes(), last: &last };
        let login = member.serve(session.log_in(credentials), |member, barrier| {
            member.set_password(&new);
            member.commit(barrier);
        });
        let caller = login.await.unwrap();
        assert_eq!((caller.identity().proof, start.elapsed()), (proof, delay));
        assert!(service.audit_counts().contains_key(&(AuditEvent::Login, outcome)));
    }
}

/// Otherwise a client could guess quickly the passwords that will protect the store later.
#[tokio::test(start_paused = true)]
async fn rejection_is_delayed_while_auth_is_off() {
    let mut member = Member::start();
    let (service, guesser) = (member.service.clone(), Caller { login: Some(Login::invalid()), ..caller() });
    let session = service.session(&guesser);
    let start = Instant::now();
    let accepted = member.serve(session.check_login(), Member::commit).await;
    assert_eq!((accepted, start.elapsed()), (Ok(()), Duration::ZERO));

    member.apply_as_root(Command::Auth(AuthChange::AddUser { user: "app".into(), password: None }.into()));
    let rejected = member.serve(session.check_login(), Member::commit).await;
    assert_eq!((rejected, start.elapsed()), (Err(Error::Apply(Denial::InvalidCredentials.into())), FAILURE_DELAY));
}

#[tokio::test(start_paused = true)]
async fn token_needs_auth_and_ends_with_logout() {
    let mut member = Member::start();
    let (service, anonymous, last) = (member.service.clone(), caller(), LastPassword::default());
    let session = service.session(&anonymous);
    let early = member.serve(session.issue_token(ROOT, "secret", &last), Member::commit).await;
    assert_eq!(early.unwrap_err().error, Error::Apply(AuthError::NotEnabled.into()));

    let issued = member.serve(session.issue_token(ROOT, "secret", &last), |member, request| {
        if !service.is_auth_enabled() {
            member.apply_as_root(Command::Auth(AuthChange::Bootstrap.into()));
            member.set_password("secret");
        }
        member.commit(request);
    });
    let first = issued.await.unwrap().value;
    let second = member.serve(session.issue_token(ROOT, "secret", &last), Member::commit).await.unwrap().value;
    let root = session.log_in(Credentials::Token(first.as_bytes())).await.unwrap();
    member.serve(service.session(&root).log_out(), Member::commit).await.unwrap();
    assert_eq!([member.has_token(&first), member.has_token(&second)], [false, true]);
}

#[tokio::test(start_paused = true)]
async fn password_without_auth_needs_no_leader() {
    let mut member = Member::start();
    let (service, anonymous, last) = (member.service.clone(), caller(), LastPassword::default());
    let session = service.session(&anonymous);
    member.apply_as_root(Command::Auth(AuthChange::AddUser { user: ROOT.into(), password: None }.into()));
    member.set_password("secret");
    let start = Instant::now();
    for (user, proof) in [(ROOT, Proof::Login { auth_version: 2 }), ("unknown", Proof::Invalid)] {
        let credentials = Credentials::Password { user: user.as_bytes(), password: b"secret", last: &last };
        let caller = member.serve(session.log_in(credentials), |_, request| panic!("{request:?}")).await.unwrap();
        assert_eq!(caller.identity().proof, proof);
    }
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert!(service.audit_counts().is_empty());
}
