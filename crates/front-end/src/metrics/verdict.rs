//! Exports the *verdict*, the health assessment that `raftkv status` shows, as metrics. The alerts
//! in `deploy/prometheus/` are built on them.

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use raftkv_log::metrics::add;
use raftkv_store::verdict::Verdict;

use super::gauge;

/// Adds the metrics of a verdict. Without a verdict, `accepts_writes` is 0.
pub fn sample(to: &mut Registry, verdict: Option<&Verdict>) {
    let accepts_writes = verdict.is_some_and(|verdict| verdict.accepts_writes);
    let tolerated_failures = verdict.map_or(0, |verdict| verdict.tolerated_failures);
    gauge(to, "accepts_writes", "1 if the cluster accepts writes, as far as this member can see", accepts_writes);
    gauge(
        to,
        "tolerated_failures",
        "Number of additional voter failures that the cluster can tolerate",
        tolerated_failures,
    );

    let problems: Family<[(&str, String); 2], Gauge> =
        add(to, "problem", "1 for each problem that `raftkv status` reports");
    for problem in verdict.iter().flat_map(|verdict| &verdict.problems) {
        let member = problem.member.map(|id| id.to_string()).unwrap_or_default();
        problems.get_or_create(&[("name", problem.name.clone()), ("member", member)]).set(1);
    }
}
