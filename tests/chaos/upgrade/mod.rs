//! The upgrade test: an operator upgrades three members as `docs/upgrade.md` describes, while
//! the chaos test's clients run. `scripts/upgrade` starts it.
//!
//! The cluster has TLS, users and continuous backups. After each step, every kind of client
//! must make progress, and credentials and locks from before the upgrade must still hold.
//! At the end, the operator restores moments from before, during and after the upgrade.

mod cluster;
mod locks;
mod member;
mod overload;
mod pauses;
mod restore;
mod steps;
mod tunnel;
mod uplink;
mod users;
mod watchers;

use std::path::Path;
use std::thread;

use raftkv_client::Client;

use self::cluster::Cluster;
use self::locks::HeldLocks;
use self::restore::Backups;
use self::steps::{Operator, Step};
use self::users::Users;
use crate::cluster::TIMEOUT;
use crate::harness::block_on;
use crate::options::Options;
use crate::run::{Run, combine};
use crate::{load, records};

/// Each version leads the mixed cluster, and sends entries and a snapshot to the other one.
const MIXED_CLUSTER: &[Step] = &[
    Step::Lead(1),
    Step::BackUp,
    Step::Upgrade(1),
    Step::Lead(2),
    Step::SendEntries { from: 2, to: 1 },
    Step::SendSnapshot { from: 2, to: 1 },
    Step::Lead(1),
    Step::SendEntries { from: 1, to: 3 },
    Step::SendSnapshot { from: 1, to: 3 },
];

/// These steps are slow, and show nothing new if both versions are one binary. They come after the
/// snapshots, which need more log once the state is large.
const HEAVY_LOAD: &[Step] = &[
    Step::Overload(1),
    Step::Overload(2),
    Step::GrowHistory,
    Step::SendFromWal { from: 2, to: 1 },
    Step::SendFromWal { from: 1, to: 3 },
];

const REST_OF_UPGRADE: &[Step] = &[
    Step::Upgrade(2),
    // The old version must read the files that the new one wrote as the leader.
    Step::RollBack(1),
    // Now every member has run the new version, but a new format must still wait for member 1.
    Step::Upgrade(3),
    Step::Lead(1),
    Step::Upgrade(1),
];

/// The old version finds a new format first in the log, and then in a snapshot.
const WITH_NEW_FORMAT: &[Step] =
    &[Step::RollBackTooLate(2), Step::SendSnapshot { from: 3, to: 2 }, Step::RollBackTooLate(2), Step::Lead(2)];

/// The whole cluster rolls back, beginning with its leader.
const WITHOUT_NEW_FORMAT: &[Step] =
    &[Step::Lead(2), Step::RollBack(2), Step::RollBack(3), Step::RollBack(1), Step::Lead(3)];

/// Runs the upgrade test in an empty directory.
pub fn run(options: &Options, old_binary: &str, home: &Path) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(home, old_binary, options)?;
    let users = Users::create(&cluster)?;
    let run = Run::new(home, Some(users.login.clone()))?;
    let tunnels = tunnel::Tunnels::new(&users.tls())?;
    for member in &cluster.members {
        run.add_member(tunnels.open(member.endpoint()));
    }
    let result = upgrade_and_restore(options, &run, &mut cluster, users);
    records::conclude(options, &run, &cluster.logs(), run.started.elapsed(), result)
}

fn upgrade_and_restore(options: &Options, run: &Run, cluster: &mut Cluster, users: Users) -> anyhow::Result<()> {
    let mut app = users.app(&cluster.urls())?;
    if !options.test_format {
        // Under an old leader, a write can exceed the default timeout during an overload.
        app = app.timeout(TIMEOUT);
    }
    let locks = block_on(HeldLocks::acquire(&app))?;
    let mut operator = Operator { run, cluster, users, locks: &locks, backups: Backups::default(), starts: Vec::new() };
    load::during(run, options, || {
        thread::scope(|scope| {
            let stop_clients = run.stop_clients.send_on_drop();
            let clients = scope.spawn(|| block_on(lock_and_watch(run, &app, &locks)));
            let result = take_steps(options, &mut operator);
            drop(stop_clients);
            combine(result, clients.join().expect("the lock and watch clients panicked"))
        })
    })?;
    print!("{}", pauses::report(&operator.starts, &run.acknowledged_micros()));

    let Operator { users, backups, .. } = operator;
    load::read_all_keys(run);
    cluster.verify()?;
    backups.restore_all(run, cluster, &users)
}

fn take_steps(options: &Options, operator: &mut Operator<'_>) -> anyhow::Result<()> {
    operator.take_all(MIXED_CLUSTER)?;
    if !options.test_format {
        operator.take_all(HEAVY_LOAD)?;
    }
    operator.take_all(REST_OF_UPGRADE)?;
    operator.cluster.verify()?;
    let has_new_format = operator.cluster.has_new_format(1)?;
    operator.take_all(if has_new_format { WITH_NEW_FORMAT } else { WITHOUT_NEW_FORMAT })
}

/// Runs the clients that only this scenario has, until `stop_clients`.
async fn lock_and_watch(run: &Run, app: &Client, held: &HeldLocks) -> anyhow::Result<()> {
    // A failure ends the operator's wait for progress.
    let _stop_clients = run.stop_clients.send_on_drop();
    let count = async {
        let last = locks::count(run, app).await?;
        watchers::wait_for(run, last).await
    };
    tokio::select! {
        result = count => result,
        result = watchers::follow(run, app) => result,
        result = held.keep(run, app) => result,
    }
}
