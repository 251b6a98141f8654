//! Users and watchers on two members that lag behind each other at random.
//!
//! An administrator changes one user's password and role, and writes after each change. Clients log
//! in, read and watch meanwhile. The members share a log without raft, so that each seed is short.

use std::cell::{Cell, RefCell};
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use futures_util::future::join_all;
use raftkv_kv::command::{Command, Envelope};
use raftkv_kv::testing::{Member, caller};
use raftkv_kv::{
    Access, ApplyError, AuthChange, Block, Bounds, Caller, Consistency, Credentials, KeyRange, LastPassword,
    LeaseOption, Login, Op, PasswordHash, Service, WatchPosition,
};
use raftkv_log::channel::Request;
use raftkv_net::Budget;
use tokio::time::{sleep, timeout};

const PASSWORDS: [&str; 4] = ["first", "second", "third", "fourth"];

static HASHES: LazyLock<Vec<PasswordHash>> = LazyLock::new(|| {
    let hash = async |password| Member::start().session().hash_password(password).await.unwrap().value;
    std::thread::spawn(move || runtime().block_on(join_all(PASSWORDS.map(hash)))).join().unwrap()
});

fn runtime() -> tokio::runtime::Runtime {
    raftkv_net::blocking::in_place();
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

fn root() -> Caller {
    Caller { login: Some(Login::certificate("root")), ..caller() }
}

fn watched() -> KeyRange<'static> {
    KeyRange::Prefix(b"k".into())
}

struct Cluster {
    services: [Service; 2],
    rng: RefCell<Rng>,
}

impl Cluster {
    /// Runs `clients` on a new cluster whose first entry is `first`.
    fn run(seed: u64, first: Command<'_>, clients: impl AsyncFnOnce(&Cluster)) {
        runtime().block_on(async {
            let [mut one, mut other] = [Member::start(), Member::start()];
            let services = [one.service.clone(), other.service.clone()];
            let cluster = Cluster { services, rng: Rng::with_seed(seed).into() };
            let log: RefCell<Vec<Bytes>> = vec![first.encode().unwrap()].into();
            // A member catches up only for a write or a read barrier. The log starts at index 2.
            let commit = |member: &Member, proposal| {
                let mut log = log.borrow_mut();
                for index in member.service.position().index + 1..log.len() as u64 + 2 {
                    member.apply(index, Envelope::decode(&log[index as usize - 2]).unwrap());
                }
                if let Request::Write { command, .. } = &proposal {
                    log.push(command.clone());
                }
                member.commit(proposal);
            };
            let replicate = async {
                loop {
                    cluster.pause(300).await;
                    cluster.member().caught_up().await.unwrap();
                }
            };
            let all = async {
                tokio::select! {
                    biased;
                    () = clients(&cluster) => {}
                    () = replicate => {}
                }
            };
            one.serve(other.serve(all, commit), commit).await;
        });
    }

    fn number(&self, end: usize) -> usize {
        self.rng.borrow_mut().usize(0..end)
    }

    fn member(&self) -> &Service {
        &self.services[self.number(2)]
    }

    async fn pause(&self, millis_max: usize) {
        sleep(Duration::from_millis(1 + self.number(millis_max) as u64)).await;
    }
}

/// The user after one change of the administrator. Each write has the number of its epoch as value.
#[derive(Debug, Clone, Copy)]
struct Epoch {
    password: usize,
    has_role: bool,
}

#[derive(Default)]
struct Epochs {
    /// The last one may not be acknowledged yet.
    begun: RefCell<Vec<Epoch>>,
    acknowledged: Cell<usize>,
    is_over: Cell<bool>,
    checks: Cell<usize>,
}

impl Epochs {
    /// Checks that a password has allowed a read in the epoch `first` or later.
    fn check(&self, password: usize, first: usize, what: &str) {
        let begun = self.begun.borrow();
        let allows = |epoch: &Epoch| epoch.password == password && epoch.has_role;
        assert!(begun[first..].iter().any(allows), "{what} with password {password} in {:?}", &begun[first..]);
        self.checks.set(self.checks.get() + 1);
    }
}

async fn administer(cluster: &Cluster, epochs: &Epochs) {
    let (root, user, role) = (root(), || "app".to_owned(), || "reader".to_owned());
    let change = async |change| cluster.member().session(&root).change_auth(change).await.unwrap();
    let mut epoch = Epoch { password: 0, has_role: false };
    epochs.begun.borrow_mut().push(epoch);
    change(AuthChange::AddRole { role: role() }).await;
    change(AuthChange::GrantPermission { role: role(), keys: Bounds::of(&watched()), access: Access::Read }).await;
    change(AuthChange::AddUser { user: user(), password: Some(HASHES[0].clone()) }).await;
    for number in 1..16 {
        let password = HASHES.get(epoch.password + 1).cloned().filter(|_| epoch.has_role && cluster.number(3) > 0);
        let changes = match (password.is_some(), cluster.number(2)) {
            (true, 0) => vec![AuthChange::SetPassword { user: user(), password }],
            (true, _) => vec![
                AuthChange::DeleteUser { user: user() },
                AuthChange::AddUser { user: user(), password },
                AuthChange::GrantRole { user: user(), role: role() },
            ],
            (false, _) if epoch.has_role => vec![AuthChange::RevokeRole { user: user(), role: role() }],
            (false, _) => vec![AuthChange::GrantRole { user: user(), role: role() }],
        };
        match changes[0] {
            AuthChange::GrantRole { .. } | AuthChange::RevokeRole { .. } => epoch.has_role = !epoch.has_role,
            _ => epoch.password += 1,
        }
        epochs.begun.borrow_mut().push(epoch);
        for next in changes {
            change(next).await;
        }
        epochs.acknowledged.set(number);
        for _ in 0..3 {
            cluster.member().session(&root).put(b"k", &[number as u8]).await.unwrap();
            cluster.pause(400).await;
        }
    }
    epochs.is_over.set(true);
}

/// Logs in, and then reads and watches with that login, also after it has been denied.
async fn read_as_user(cluster: &Cluster, epochs: &Epochs) {
    let (anonymous, last) = (caller(), LastPassword::default());
    while !epochs.is_over.get() {
        cluster.pause(500).await;
        let password = epochs.begun.borrow()[epochs.acknowledged.get().saturating_sub(cluster.number(2))].password;
        let (session, text) = (cluster.member().session(&anonymous), PASSWORDS[password]);
        let login = if cluster.number(2) == 0 {
            session.log_in(Credentials::Password { user: b"app", password: text.as_bytes(), last: &last }).await
        } else {
            let Ok(token) = session.issue_token("app", text, &last).await else { continue };
            cluster.member().session(&anonymous).log_in(Credentials::Token(token.value.as_bytes())).await
        };
        let Ok(user) = login else { continue };
        let mut watcher = cluster.member().session(&user).watch(watched(), None).await.ok();
        for _ in 0..10 {
            cluster.pause(400).await;
            let (session, acknowledged) = (cluster.member().session(&user), epochs.acknowledged.get());
            if let Ok(Some(found)) = session.get(b"k", None, Consistency::Stale).await.map(|found| found.value) {
                epochs.check(password, found.value[0].into(), "a stale read");
            }
            if cluster.number(3) == 0 && session.get(b"k", None, Consistency::Linearizable).await.is_ok() {
                epochs.check(password, acknowledged, "a linearizable read");
            }
            let events = watcher.as_mut().and_then(|watcher| watcher.value.read().ok());
            for after in events.into_iter().flat_map(|read| read.events).filter_map(|event| event.after) {
                epochs.check(password, after.value[0].into(), "an event");
            }
        }
    }
}

#[test]
fn nothing_reaches_a_user_after_a_revocation() {
    check_revocations(2);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_nothing_reaches_a_revoked_user() {
    check_revocations(8);
}

fn check_revocations(seeds: u64) {
    for seed in 0..seeds {
        let epochs = Epochs::default();
        Cluster::run(seed, Command::Auth(AuthChange::Bootstrap.into()), async |cluster| {
            tokio::join!(administer(cluster, &epochs), join_all((0..3).map(|_| read_as_user(cluster, &epochs))));
        });
        assert!(epochs.checks.get() > 10, "seed {seed} checks too little");
    }
}

/// The revision and the key of each change of the watched keys.
type Changes = Vec<(u64, Bytes)>;

/// Writes transactions with long keys, of which about half are watched. Keeps the history short.
async fn write_keys(cluster: &Cluster) -> Changes {
    let (mut changes, caller) = (Changes::new(), caller());
    for _ in 0..300 {
        let first = cluster.number(20);
        let keys = (first..=first + cluster.number(4)).map(|key| vec![[b'k', b'o'][key % 2]; 3000 + key]);
        let keys = Vec::from_iter(keys.map(Bytes::from));
        let put = |key: &Bytes| Op::Put {
            key: key.to_vec().into(),
            value: Some(b"v".into()),
            lease: LeaseOption::None,
            prev: false,
        };
        let block = Block { then: keys.iter().map(put).collect(), ..Block::default() };
        let revision = cluster.member().session(&caller).transact(vec![block], None).await.unwrap().header.revision;
        changes.extend(keys.into_iter().filter(|key| watched().contains(key)).map(|key| (revision, key)));
        if cluster.number(20) == 0 && revision > 30 {
            cluster.member().session(&caller).compact(revision - 30, None).await.unwrap();
        }
        cluster.pause(40).await;
    }
    changes
}

/// Watches from the first revision until no more events come. Returns them, and whether the watcher
/// was canceled.
async fn watch_keys(cluster: &Cluster, pause_millis_max: usize) -> (Changes, bool) {
    let caller = Caller { account: Budget::new(256 << 10).open(), ..caller() };
    let resume = async |position| cluster.member().session(&caller).resume(watched(), position).await.unwrap().value;
    let (mut watcher, mut seen) = (resume(WatchPosition::start_of(2)).await, Changes::new());
    loop {
        match watcher.read() {
            Ok(read) => seen.extend(read.events.into_iter().map(|event| (event.revision, event.key))),
            Err(ApplyError::Compacted { .. }) => return (seen, true),
            Err(error) => panic!("{error}"),
        }
        cluster.pause(pause_millis_max).await;
        if cluster.number(20) == 0 {
            watcher = resume(watcher.position()).await;
        }
        if timeout(Duration::from_secs(60), watcher.changed()).await.is_err() {
            return (seen, false);
        }
    }
}

#[test]
fn each_watcher_gets_all_events_or_an_error() {
    check_watchers(3);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_each_watcher_gets_all_events_or_an_error() {
    check_watchers(20);
}

fn check_watchers(seeds: u64) {
    let mut canceled = Vec::new();
    for seed in 0..seeds {
        Cluster::run(seed, Command::Alarm { member: None }, async |cluster| {
            let watchers = join_all([1, 1, 50, 500, 5000].map(|pause_millis| watch_keys(cluster, pause_millis)));
            let (changes, watchers) = tokio::join!(write_keys(cluster), watchers);
            for (seen, is_canceled) in watchers {
                let is_right = if is_canceled { changes.starts_with(&seen) } else { changes == seen };
                assert!(is_right, "seed {seed}: {} of {} events, canceled: {is_canceled}", seen.len(), changes.len());
                canceled.push(is_canceled);
            }
        });
    }
    assert!(canceled.contains(&true) && canceled.contains(&false), "both outcomes occur");
}
