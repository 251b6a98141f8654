//! Keeps the findings of all members for log messages, the status and the metrics.
//!
//! A *finding* records that a member has failed an integrity check. The finding is *open* until the
//! member passes the check again. A faulty member may exit within a second, so its peers record its
//! findings, too.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftkv_channels::clock::Clock;
use raftkv_cluster::MemberId;
use raftkv_cluster::metrics::{KindLabel, Metrics};
use raftkv_cluster::status::{Finding, FindingKind};
use tracing::{error, info};

use crate::formats::integrity_report::Faults;
use crate::timer::Tick;

/// The last finding of each member and kind.
pub struct Findings {
    all: BTreeMap<(MemberId, FindingKind), RecordedFinding>,
    clock: Arc<Clock>,
    metrics: Arc<Metrics>,
}

struct RecordedFinding {
    finding: Finding,
    /// The tick at which the finding was closed, or [`Tick::NEVER`] while it is open.
    open_until: Tick,
}

impl Findings {
    pub fn new(clock: Arc<Clock>, metrics: Arc<Metrics>) -> Self {
        // Prometheus sees the first increase only if the series existed before.
        for kind in FindingKind::ALL {
            metrics.integrity_findings.get_or_create(&KindLabel { kind: kind.name() }).inc_by(0);
        }
        Findings { all: BTreeMap::new(), clock, metrics }
    }

    /// Opens a finding for each new fault of a member, and closes its other findings.
    pub fn update(&mut self, member: MemberId, faults: &Faults, now: Tick) {
        for kind in FindingKind::ALL {
            let open = self.all.get_mut(&(member, kind)).filter(|record| record.finding.is_open);
            match (open, faults.get(&kind).cloned()) {
                (None, Some(detail)) => {
                    error!(
                        kind = kind.name(),
                        "member {member} has failed an integrity check: {detail}; see `raftkv status`"
                    );
                    self.metrics.integrity_findings.get_or_create(&KindLabel { kind: kind.name() }).inc();
                    self.metrics.integrity_open_findings.inc();
                    let unix_millis = self.clock.now().unix_millis;
                    let finding = Finding { member, kind, detail, unix_millis, is_open: true };
                    self.all.insert((member, kind), RecordedFinding { finding, open_until: Tick::NEVER });
                }
                (Some(RecordedFinding { finding, open_until }), None) => {
                    info!(kind = kind.name(), "the integrity problem of member {member} is resolved");
                    self.metrics.integrity_open_findings.dec();
                    finding.is_open = false;
                    *open_until = now;
                }
                (Some(_), Some(_)) | (None, None) => {}
            }
        }
    }

    /// Returns the findings that are still open, or were closed after `tick`.
    pub fn open_after(&self, tick: Tick) -> Vec<Finding> {
        let records = self.all.values().filter(|record| record.open_until > tick);
        records.map(|record| record.finding.clone()).collect()
    }
}
