//! Keeps the findings of all members for the log, the status and the metrics.
//!
//! A member at fault may exit within a second. So its peers record its findings, too.

use std::collections::BTreeMap;
use std::sync::Arc;

use tracing::{error, info};

use crate::clock::Clock;
use crate::metrics::{Kind, Metrics};
use crate::node::integrity_report::Faults;
use crate::status::{Finding, FindingKind};

/// The last finding of each member and kind.
pub struct Findings {
    /// Each finding, with the last tick at which it was open.
    all: BTreeMap<(u64, FindingKind), (Finding, u64)>,
    clock: Arc<Clock>,
    metrics: Arc<Metrics>,
}

impl Findings {
    pub fn new(clock: Arc<Clock>, metrics: Arc<Metrics>) -> Self {
        // Prometheus sees the first increase only if the series existed before.
        for kind in FindingKind::ALL {
            metrics.integrity_findings.get_or_create(&Kind { kind: kind.name() }).inc_by(0);
        }
        Findings { all: BTreeMap::new(), clock, metrics }
    }

    /// Opens a finding for each new fault of a member, and closes its other findings.
    pub fn update(&mut self, member: u64, faults: &Faults, now: u64) {
        for kind in FindingKind::ALL {
            let open = self.all.get_mut(&(member, kind)).filter(|(finding, _)| finding.is_open);
            match (open, faults.get(&kind).cloned()) {
                (None, Some(detail)) => {
                    error!(kind = kind.name(), "member {member} has failed an integrity check: {detail}");
                    self.metrics.integrity_findings.get_or_create(&Kind { kind: kind.name() }).inc();
                    self.metrics.integrity_open_findings.inc();
                    let unix_millis = self.clock.now().unix_millis;
                    let finding = Finding { member, kind, detail, unix_millis, is_open: true };
                    self.all.insert((member, kind), (finding, u64::MAX));
                }
                (Some((finding, open_until)), None) => {
                    info!(kind = kind.name(), "the integrity finding of member {member} is resolved");
                    self.metrics.integrity_open_findings.dec();
                    finding.is_open = false;
                    *open_until = now;
                }
                _ => {}
            }
        }
    }

    /// Returns the findings that have been open after a tick.
    pub fn open_after(&self, tick: u64) -> Vec<Finding> {
        self.all.values().filter(|(_, open_until)| *open_until > tick).map(|(finding, _)| finding.clone()).collect()
    }
}
