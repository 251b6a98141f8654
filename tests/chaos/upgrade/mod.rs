//! The upgrade test: an operator upgrades three members as `docs/compatibility.md` describes, while
//! the chaos test's clients run. `scripts/upgrade` starts it.
//!
//! The cluster has TLS, users and continuous backups. After each of the [`STEPS`], every kind of
//! client must make progress, and credentials and locks from before the upgrade must still hold.
//! At the end, the operator restores moments from before, during and after the upgrade.

mod cluster;
mod locks;
mod member;
mod pauses;
mod restore;
mod steps;
mod tunnel;
mod users;
mod watchers;

use std::path::Path;
use std::thread;

use anyhow::Context as _;
use raftkv_client::Client;

use self::cluster::Cluster;
use self::locks::HeldLocks;
use self::restore::Backups;
use self::steps::{Operator, Step};
use self::users::Users;
use crate::harness::block_on;
use crate::options::Options;
use crate::run::{Run, combine};
use crate::{load, records};

/// The operator's steps.
const STEPS: &[Step] = &[
    Step::Lead(1),
    Step::BackUp,
    Step::Upgrade(1),
    // Each version leads the mixed cluster, and sends entries and a snapshot to the other one.
    Step::Lead(2),
    Step::SendEntries { from: 2, to: 1 },
    Step::SendSnapshot { from: 2, to: 1 },
    Step::Lead(1),
    Step::SendEntries { from: 1, to: 3 },
    Step::SendSnapshot { from: 1, to: 3 },
    Step::Upgrade(2),
    // The old version must read the files that the new one wrote as the leader.
    Step::RollBack(1),
    // Now every member has run the new version, but the upgrade must still wait for member 1.
    Step::Upgrade(3),
    Step::Lead(1),
    Step::Upgrade(1),
    Step::RenewInMemory,
    // The old version finds the new format first in the log, and then in a snapshot.
    Step::RollBackTooLate(2),
    Step::SendSnapshot { from: 3, to: 2 },
    Step::RollBackTooLate(2),
    Step::Lead(2),
];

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
    let app = users.app(&cluster.urls())?;
    let locks = block_on(HeldLocks::acquire(&app))?;
    let mut operator = Operator { run, cluster, users, locks: &locks, backups: Backups::default() };
    let mut starts = Vec::new();
    load::during(run, options, || {
        thread::scope(|scope| {
            let stop_clients = run.stop_clients.send_on_drop();
            let clients = scope.spawn(|| block_on(lock_and_watch(run, &app, &locks)));
            let result = STEPS.iter().try_for_each(|&step| {
                let name = step.describe(operator.cluster);
                println!("chaos: {name}");
                run.note(&name);
                starts.push((name.clone(), run.micros()));
                operator.take(step).context(name)
            });
            drop(stop_clients);
            combine(result, clients.join().expect("the lock and watch clients panicked"))
        })
    })?;
    print!("{}", pauses::report(&starts, &run.acknowledged_micros()));

    let Operator { users, backups, .. } = operator;
    load::read_all_keys(run);
    cluster.verify()?;
    backups.restore_all(run, cluster, &users)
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
