//! The cluster that the examples in the documentation of [`Handle`] use.

use raftkv_channels::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::cluster::TestCluster;
use crate::handle::Handle;
use crate::typed::{Replicated, Typed};

/// A state whose commands add a number, and return the sum.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Counter {
    pub total: u64,
}

impl Replicated for Counter {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, amount: u64, _now: Timestamp) -> u64 {
        self.total += amount;
        self.total
    }
}

type CounterHandle = Handle<Typed<Counter>>;

/// Starts three members. Returns their cluster, and the handles of the leader and of a follower.
pub async fn counter_cluster() -> (TestCluster<Typed<Counter>>, CounterHandle, CounterHandle) {
    let mut cluster = TestCluster::start(3);
    let leader = cluster.leader().await;
    let leader = cluster.handle(leader);
    let members = leader.status().await.expect("the leader is running").members;
    let follower = members.iter().find(|member| member.id != leader.id()).expect("there are three members");
    let follower = cluster.handle(follower.id);
    follower.barrier().await.expect("the follower catches up");
    (cluster, leader, follower)
}
