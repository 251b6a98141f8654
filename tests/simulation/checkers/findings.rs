//! Checks that an injected fault explains each finding of the members' integrity checks.

use std::collections::BTreeSet;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;

use raftkv_cluster::MemberId;
use raftkv_log::Handle;
use raftkv_log::metrics::Metrics;
use raftkv_log::status::{Finding, FindingKind};
use raftkv_store::Store;

use crate::reached::count_exempt;
use crate::startup::Defect;
use crate::world::{Shared, World, lock, sleep_random};

/// The findings that members report about themselves.
#[derive(Default)]
pub struct Findings {
    /// The kinds that a scenario has provoked, with their hosts.
    pub provoked: BTreeSet<(u64, FindingKind)>,
    /// The hosts that have reported one.
    pub reporters: BTreeSet<u64>,
}

/// Runs a node, and checks its findings whenever their number changes. A node without findings gets
/// no extra requests.
pub async fn observe<T>(world: Shared, host: u64, metrics: Arc<Metrics>, node: impl Future<Output = T>) -> T {
    let (mut node, mut known) = (pin!(node), 0);
    poll_fn(|context| {
        let outcome = node.as_mut().poll(context);
        let open = metrics.integrity_open_findings.get();
        if std::mem::replace(&mut known, open) != open {
            let handle = lock(&world).process_mut(host).handle.clone();
            lock(&world).spawn(host, check_status(world.clone(), host, handle));
        }
        outcome
    })
    .await
}

async fn check_status(world: Shared, host: u64, handle: Handle<Store>) {
    loop {
        match handle.status().await {
            Ok(status) => return status.findings.iter().for_each(|finding| lock(&world).check_finding(host, finding)),
            Err(_) => sleep_random(&world, 1..10).await,
        }
    }
}

impl World {
    fn check_finding(&mut self, id: u64, Finding { member, kind, detail, is_open, .. }: &Finding) {
        if !is_open || *member != MemberId(self.process_mut(id).member) {
            return;
        }
        self.note_because(format_args!("host {id} has a {} finding: ", kind.name()), detail);
        let host = &self.hosts[&id];
        let has_flip = !host.flipped.is_empty() || host.directory.defect == Some(Defect::Corrupt);
        self.findings.reporters.insert(id);
        match kind {
            _ if self.findings.provoked.contains(&(id, *kind)) => {}
            FindingKind::File if detail.contains("(injected)") => count_exempt("exempt: a finding after an I/O error"),
            FindingKind::File if has_flip => count_exempt("exempt: a finding after a flipped bit"),
            FindingKind::Log if host.directory.defect == Some(Defect::Outgrown) => {}
            _ => self.oracle.fail(format!("host {id} has a {} finding without a cause: {detail}", kind.name())),
        }
    }
}
