//! Tests leader priorities in a cluster of two versions. `tests/chaos/upgrade` tests the upgrade.
//!
//! `scripts/upgrade` builds the last release, and passes it in `RAFTKV_PREVIOUS`. Without that
//! variable, both versions are this build.

use std::env;

use crate::harness::{Cluster, block_on, wait_for};

const CURRENT: &str = env!("CARGO_BIN_EXE_raftkv");

fn previous() -> String {
    env::var("RAFTKV_PREVIOUS").unwrap_or_else(|_| CURRENT.to_owned())
}

fn lead(cluster: &Cluster, at: usize) {
    let node = &cluster.nodes[at];
    wait_for("the transfer", || block_on(node.client().transfer_leadership(node.id)).ok());
}

#[test]
fn priorities_work_between_versions() {
    let mut cluster = Cluster::new(2);
    cluster.nodes.iter_mut().for_each(|node| node.program = previous());
    cluster.start_all();
    let restart = |cluster: &mut Cluster, priority| {
        let node = &mut cluster.nodes[0];
        node.stop();
        CURRENT.clone_into(&mut node.program);
        node.set_flags(&["--leader-priority", priority]);
        node.start();
    };
    restart(&mut cluster, "2");
    lead(&cluster, 0);
    // The transfer must either be rejected or hold.
    let is_accepted = wait_for("an outcome", || match block_on(cluster.nodes[0].client().transfer_leadership(2)) {
        Ok(_) => Some(true),
        Err(error) => error.to_string().contains("lower leader priority").then_some(false),
    });
    if is_accepted {
        cluster.nodes[1].wait_logged("an operator has chosen this member", 1);
    }

    // Member 1 gets the longer log, so it wins the next election despite its priority.
    lead(&cluster, 0);
    cluster.nodes[1].kill();
    assert_ne!(cluster.nodes[0].put("uncommitted", "value").unwrap().status, 204);
    restart(&mut cluster, "0");
    cluster.nodes[1].start();
    wait_for("the transfer for priority", || (cluster.leader() == 1).then_some(()));
}
