use raftkv_log::Rejection;
use raftkv_log::Timestamp;
use raftkv_log::channel::{Commit, Request};

use super::*;
use crate::command::{AuthChange, Envelope, Identity, ROOT};
use crate::store::TOKEN_TTL_MILLIS;
use crate::testing::{Member, caller};
use crate::{ApplyError, Denial, Requirement};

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

    fn set_clock(&self, now_millis: u64) {
        let index = self.service.position().index + 1;
        let writes = crate::testing::writes(index, Timestamp::default().after(now_millis), &Envelope::default());
        self.applier.apply([Commit::Apply { index, term: 1, writes, replies: vec![None] }]).unwrap();
    }

    fn has_token(&self, token: &str) -> bool {
        self.service.log.read_stale(|state| state.auth().tokens().get(&Sha256::digest(token).into()).is_some())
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
    let catch_up = |member: &Member, barrier| {
        member.issue("new");
        member.commit(barrier);
    };
    assert_eq!(member.serve(request("new"), catch_up).await, Ok(()));
    let denied = Err(ApplyError::Denied(Denial::InvalidCredentials).into());
    assert_eq!(member.serve(request("wrong"), Member::commit).await, denied);
    let no_leader = |_: &Member, barrier| match barrier {
        Request::Read { reply } => reply.send(Err(Rejection::NoLeader)).unwrap(),
        other => panic!("{other:?}"),
    };
    assert_eq!(member.serve(request("unknown"), no_leader).await, Err(Error::NotApplied(Rejection::NoLeader)));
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
    assert_eq!(read.await.unwrap_err().value, ApplyError::Denied(Denial::InvalidCredentials).into());
}

/// The first client has a certificate, which would allow everything while authentication is off.
#[tokio::test]
async fn new_cluster_enables_auth_before_first_write() {
    let mut member = Member::start();
    member.service = member.service.auth_in_new_cluster(true);
    let (service, app) = (member.service.clone(), Caller { login: Some(Login::certificate("app")), ..caller() });
    let written = member.serve(service.session(&app).put(b"k", b"v"), Member::commit).await;
    assert_eq!(written.unwrap_err().value, ApplyError::Denied(Denial::UnknownUser).into());
}
