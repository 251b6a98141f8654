//! The task that tells the operator about slow requests and rejected connections.
//!
//! The task wakes once per second. Requests never wait for it, and it logs nothing on a healthy
//! member. `docs/design/health.md` explains the design.

mod connection_limit;
mod elections;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raftkv_base::counted;
use raftkv_diagnosis::slow_requests::{DelayEvidence, Part, slow_parts};
use raftkv_log::health::HealthReports;
use tokio::time::{Instant, sleep};
use tracing::warn;

use self::connection_limit::ConnectionLimit;
use self::elections::Elections;
use crate::Api;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two log lines of the same kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A log line is delayed by this long, so that all members have sampled the same incident.
const SETTLING_TIME: Duration = Duration::from_secs(2);

/// The table of clients begins a new period after this many samples.
const PERIOD_SAMPLES: u64 = 5;

/// Runs until the member stops.
pub async fn run(api: Arc<Api>) {
    let mut elections = Elections::new();
    let mut connection_limit = ConnectionLimit::default();
    let mut schedule = WarningSchedule::default();
    let slow_requests = &api.metrics.requests.slow;
    for count in 1_u64.. {
        sleep(SAMPLE_INTERVAL).await;
        if count.is_multiple_of(PERIOD_SAMPLES) {
            api.limits.net.budget.begin_period();
        }
        connection_limit.check(&api);

        elections.sample(api.service.leadership());
        let slow_parts = slow_parts(api.service.id(), api.service.delays(), slow_requests.threshold);
        if schedule.is_due(!slow_requests.is_empty(), slow_parts.parts(), Instant::now()) {
            // Writing the log line waits for the other members' reports. It runs in a separate
            // task, so that it does not delay the samples.
            tokio::spawn(log(api.clone(), elections.last.clone()));
        }
    }
}

/// Describes which of the reporting members are overloaded, and their slowest parts. Returns `None`
/// if there is nothing to describe.
pub fn describe_slow_parts(api: &Api, reports: HealthReports) -> Option<String> {
    let shedding = reports.iter().filter(|(_, report)| report.sheds_writes);
    let mut notes = Vec::from_iter(shedding.map(|(id, _)| format!("member {id} is rejecting excess writes")));
    let evidence = DelayEvidence {
        id: api.service.id(),
        leader: api.service.leadership().leader,
        has_lacked_leader: false,
        voters: Vec::new(),
        delays: reports.into_iter().filter_map(|(id, report)| Some((id, report.delays?))).collect(),
        threshold: api.metrics.requests.slow.threshold,
    };
    let causes = evidence.slowest_parts();
    notes.extend((!causes.parts().is_empty()).then(|| causes.to_string()));
    (!notes.is_empty()).then(|| notes.join("; "))
}

/// Decides when to log a line.
///
/// Slow requests are logged for as long as they occur. Without slow requests, a slow part is logged
/// only when it becomes slow. So a distant peer causes only one log line.
#[derive(Default)]
struct WarningSchedule {
    slow_parts: BTreeSet<Part>,
    due: Option<Instant>,
    last_line: Option<Instant>,
}

impl WarningSchedule {
    fn is_due(&mut self, has_slow_requests: bool, slow_parts: BTreeSet<Part>, now: Instant) -> bool {
        let needs_line = has_slow_requests || !slow_parts.is_subset(&self.slow_parts);
        self.slow_parts = slow_parts;
        if needs_line && self.due.is_none() {
            let earliest = self.last_line.map_or(now, |last| last + LOG_INTERVAL);
            self.due = Some(earliest.max(now + SETTLING_TIME));
        }
        let is_due = self.due.take_if(|due| *due <= now).is_some();
        if is_due {
            self.last_line = Some(now);
        }
        is_due
    }
}

/// Logs the slow requests with their causes, or else this member's slow parts.
async fn log(api: Arc<Api>, election: Option<Range<Instant>>) {
    let threshold = api.metrics.requests.slow.threshold;
    let slow_requests = api.metrics.requests.slow.take();
    // These calls fail only if the member is stopping or overloaded. The log line then uses only
    // the member's own delays.
    let (reports, status) = tokio::join!(api.service.health_reports(), api.service.node_status());
    let reports = reports.unwrap_or_default();
    let members = status.map(|status| status.members).unwrap_or_default();

    let has_lacked_leader = election.zip(slow_requests.as_ref()).is_some_and(|(election, (_, slowest))| {
        let started = Instant::from_std(slowest.started);
        election.start < started + slowest.duration && started < election.end
    });
    let id = api.service.id();
    let peers = reports.into_iter().filter_map(|(id, report)| Some((id, report.delays?)));
    let evidence = DelayEvidence {
        id,
        leader: api.service.leadership().leader,
        has_lacked_leader,
        voters: members.iter().filter(|member| member.votes).map(|member| member.id).collect(),
        delays: peers.chain([(id, api.service.delays())]).collect(),
        threshold,
    };
    match slow_requests {
        Some((count, slowest)) => {
            let count = counted(count, "request");
            let causes = evidence.explain(slowest.duration);
            warn!("{count} took longer than {threshold:?}: {causes}. Slowest: {slowest}");
        }
        None => {
            let causes = evidence.own_slow_parts();
            if !causes.parts().is_empty() {
                warn!("requests may be slow: {causes}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raftkv_log::MemberId;

    use super::*;

    /// Returns the seconds of a minute at which a line is due.
    fn lines(has_slow_requests: impl Fn(u64) -> bool, has_slow_disk: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut schedule = WarningSchedule::default();
        let start = Instant::now();
        let is_due = |second: &u64| {
            let parts = BTreeSet::from_iter(has_slow_disk(*second).then_some(Part::Disk(MemberId(1))));
            schedule.is_due(has_slow_requests(*second), parts, start + Duration::from_secs(*second))
        };
        (0..60).filter(is_due).collect()
    }

    #[test]
    fn slow_requests_repeat_and_a_slow_part_does_not() {
        assert_eq!(lines(|_| false, |_| false), [0; 0]);
        assert_eq!(lines(|second| second < 25, |_| true), [2, 12, 22, 32]);
        assert_eq!(lines(|_| false, |second| !(20..30).contains(&second)), [2, 32]);
    }
}
