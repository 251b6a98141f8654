//! Reports the connections that were rejected or closed at the connection limit.
//!
//! They appear in the log, and as a problem in the *verdict*: the summary of the cluster's health
//! that `raftkv status` shows.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use raftkv_base::counted;
use raftkv_diagnosis::ProblemKind;
use tokio::time::Instant;
use tracing::warn;

use super::LOG_INTERVAL;
use crate::Api;

/// How long the problem stays in the verdict after the last warning was logged.
const PROBLEM_TIME: Duration = Duration::from_secs(60);

/// What has been reported so far.
#[derive(Default)]
pub struct ConnectionLimit {
    rejections: u64,
    last_line: Option<Instant>,
}

impl ConnectionLimit {
    /// Logs the new rejections, and updates the problem in the verdict.
    pub fn check(&mut self, api: &Api) {
        let limit = api.limits.net.connections_max;
        let rejections = api.limits.net.rejections.get();
        if rejections > self.rejections && self.last_line.is_none_or(|last| last.elapsed() >= LOG_INTERVAL) {
            let rejected = counted(rejections - mem::replace(&mut self.rejections, rejections), "connection");
            let heaviest = heaviest_address(api).unwrap_or_default();
            warn!("rejected or closed {rejected} at the limit of {limit} per port{heaviest}; see `raftkv clients`");
            self.last_line = Some(Instant::now());
        }

        let id = api.service.id();
        let problem = self.last_line.filter(|last| last.elapsed() < PROBLEM_TIME).map(|_| {
            // Any user may read the verdict, so it names no client.
            let cause = format!("member {id} has reached its limit of {limit} connections in the last minute");
            let action = "run `raftkv clients` to find the client with the most connections";
            ProblemKind::TooManyConnections.problem(Some(id), cause, action)
        });
        api.service.report_problems("connection limit", Vec::from_iter(problem));
    }
}

/// Returns a clause that names the IP address with the most connections. Returns `None` if most
/// connections have closed since, because the remaining clients may not be the ones that filled the
/// port.
fn heaviest_address(api: &Api) -> Option<String> {
    let mut connections = BTreeMap::new();
    for ((address, _), activity) in api.limits.net.budget.clients().0 {
        *connections.entry(address).or_insert(0) += activity.connections;
    }
    if 2 * connections.values().sum::<u64>() < api.limits.net.connections_max as u64 {
        return None;
    }
    let (address, count) = connections.into_iter().max_by_key(|(_, count)| *count)?;
    Some(format!("; {address} has the most, with {count}"))
}
