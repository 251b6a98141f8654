//! Finds a member whose log, state or files are wrong, and decides what it does about that.
//!
//! For example, members 1 and 2 are restored from old VM snapshots, and member 3 returns:
//!
//! 1. The first message from the leader has another log hash (`comparisons`). Member 3 ignores the
//!    leader, and serves no reads.
//! 2. It exchanges reports with all members (`reports`), and learns that 1 and 2 agree. They are a
//!    quorum, so member 3 is *outvoted*. All three record that (`findings`).
//! 3. It asks the others to verify their memory and their files (`verifier`). They pass, and member
//!    3 stops.
//!
//! A bug can make a check fail everywhere. Then no member is outvoted, and all keep running.
//! `docs/design/integrity.md` gives the reasons for these rules.

mod comparisons;
mod findings;
mod reports;
mod verifier;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use raft::eraftpb::MessageType;
use tokio::sync::oneshot;

use self::comparisons::{Comparisons, Difference};
use self::findings::Findings;
use self::reports::Reports;
use self::verifier::Verifier;
use super::call::{Call, to_json};
use super::core::Core;
use super::integrity_report::{Faults, IntegrityReport};
use super::members::Members;
use super::{NodeIo, Settings, Stopped, timer};
use crate::channel;
use crate::state_checks::StateChecks;
use crate::status::{FindingKind, Verification};
use crate::transport::{Header, Packet, Peers};

/// Election timeouts that the members get to find out which of two is wrong, or to respond at all.
/// Requests wait meanwhile, so this is less than the request timeout.
const VERDICT_TIMEOUTS: u64 = 3;

/// Election timeouts after a restart from which stale reads no longer wait for a leader.
const UNCONFIRMED_TIMEOUTS: u64 = 2;

/// Ticks for which a member that has lost entries waits for the leader to compare their logs.
const COMPARISON_TICKS_MAX: u64 = 10;

/// Failed repairs of the files after which a leader gives way.
const FILE_REPAIRS_MAX: u32 = 2;

/// The integrity checks of a member. Times are in ticks.
pub struct Integrity {
    id: u64,
    boot: u64,
    timeout: u64,
    pub checks: Arc<StateChecks>,
    pub comparisons: Comparisons,
    pub verifier: Verifier,
    pub findings: Findings,
    reports: Reports,
    /// This member's open findings.
    faults: Faults,
    is_outvoted: bool,
    /// The number of this member's last request that all members verify themselves.
    last_request: u64,
    /// The request that followed a fault which this member cannot repair while it runs.
    fault_request: Option<u64>,
    waiting: Vec<Waiting>,
    loss: Option<Loss>,
}

/// A leader's claim that this member has acknowledged entries that its log lacks.
#[derive(Clone, Copy)]
pub struct Loss {
    pub leader: u64,
    pub commit: u64,
    pub last: u64,
    pub since: u64,
}

/// A client that waits for the verification of all members.
struct Waiting {
    reply: oneshot::Sender<Verification>,
    request: u64,
    since: u64,
}

impl Integrity {
    pub fn new<A>(settings: &Settings, io: &NodeIo<A>) -> Self {
        let interval_ticks = timer::ticks(settings.verify_interval, settings.tick);
        Integrity {
            id: settings.id,
            boot: settings.process.boot,
            timeout: settings.election_ticks as u64,
            checks: io.checks.clone(),
            comparisons: Comparisons::new(io.checks.clone()),
            verifier: Verifier::new(io.scrubber.clone(), interval_ticks, settings.seed),
            findings: Findings::new(io.clock.clone(), io.metrics.clone()),
            reports: Reports::default(),
            faults: Faults::new(),
            is_outvoted: false,
            last_request: 0,
            fault_request: None,
            waiting: Vec::new(),
            loss: None,
        }
    }

    /// Whether this member has a fault that it cannot repair while it runs.
    pub fn is_corrupt(&self) -> bool {
        self.fault_request.is_some() || self.verifier.file_failures > FILE_REPAIRS_MAX
    }

    /// Whether bad files were set aside, and the state is good enough to replace them.
    pub fn needs_new_files(&self) -> bool {
        self.verifier.may_repair && self.verifier.faults.keys().eq([&FindingKind::File]) && self.fault_request.is_none()
    }

    /// Whether this member must not respond to clients from its state.
    pub fn has_diverged(&self) -> bool {
        self.checks.has_diverged.load(Relaxed)
    }

    /// Whether the log of a peer contradicts this member's.
    pub fn contradicts(&self, peer: u64) -> bool {
        self.comparisons.difference(peer).is_some_and(|difference| difference.kind == FindingKind::Log)
    }

    /// Keeps all messages from raft until the leader has compared the logs.
    ///
    /// A member that was rolled back alone has a prefix of the leader's log, and may heal. A majority
    /// that was rolled back may have acknowledged other writes since, and must keep them.
    pub fn on_loss(&mut self, loss: Loss) {
        self.loss.get_or_insert(loss);
    }

    /// Whether a leader has found that this member lacks entries, and their comparison is open.
    pub fn has_loss(&self) -> bool {
        self.loss.is_some()
    }

    /// Resolves a loss once the logs are compared, or the time for that is up.
    fn check_loss(&mut self, now: u64) -> Result<(), Stopped> {
        let Some(Loss { leader, since, .. }) = self.loss else { return Ok(()) };
        let is_compared = self.contradicts(leader) || self.comparisons.agrees_at(leader, self.checks.applied());
        if is_compared || now - since >= COMPARISON_TICKS_MAX { self.resolve_loss() } else { Ok(()) }
    }

    /// Fails if this member has lost entries, unless its log contradicts that leader's. A quorum then
    /// decides between the two logs.
    pub fn resolve_loss(&mut self) -> Result<(), Stopped> {
        let Some(Loss { leader, commit, last, .. }) = self.loss else { return Ok(()) };
        if self.contradicts(leader) {
            self.loss = None;
            return Ok(());
        }
        Err(Stopped::DataLost { leader, commit, last })
    }

    /// Compares the hashes in a packet. Returns whether raft may see its message.
    pub fn admit(&mut self, Packet { header, message }: &Packet, core: &Core, now: u64) -> bool {
        self.comparisons.compare(message.from, header, core, now);
        if let Some(hash) = header.previous_log_hash {
            self.comparisons.compare_append(message, hash, core, now);
        }
        let Some(Difference { kind, since, .. }) = self.comparisons.difference(message.from) else { return true };
        self.update_diverged(core);
        match message.get_msg_type() {
            // Raft would count this member as having entries that it lacks, and overwrite its data.
            _ if kind == FindingKind::Log => false,
            MessageType::MsgAppend => !self.is_outvoted,
            // Without a verdict, reads resume, because all states may differ.
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
                !self.is_outvoted && now - since >= VERDICT_TIMEOUTS * self.timeout
            }
            _ => true,
        }
    }

    /// Forgets what an earlier process of a peer has reported or requested.
    pub fn on_restart(&mut self, peer: u64) {
        self.comparisons.forget(|id| id == peer);
        self.verifier.requests.remove(&peer);
    }

    /// Makes all members verify themselves.
    pub fn verify_all(&mut self, reply: oneshot::Sender<Verification>, now: u64) {
        self.last_request += 1;
        self.verifier.request(self.id, self.last_request);
        self.waiting.push(Waiting { reply, request: self.last_request, since: now });
    }

    pub fn report(&self, header: Header, core: &Core, now: u64) -> IntegrityReport {
        IntegrityReport {
            member: self.id,
            sent_at: (self.boot, now),
            header,
            voters: core.conf_state().voters.clone(),
            faults: self.faults.clone(),
            comparisons: self.comparisons.results(),
            request: self.waiting.last().map(|waiting| waiting.request).max(self.fault_request),
            served: self.verifier.served(),
            cannot_verify: self.verifier.is_blocked(),
        }
    }

    pub fn on_report(&mut self, report: &IntegrityReport, core: &Core, now: u64) {
        let peer = report.member;
        if peer == self.id || !self.reports.insert(report, now) {
            return;
        }
        if let Some(theirs) = report.comparisons.get(&self.id) {
            self.comparisons.adopt(peer, *theirs, now);
        }
        self.comparisons.compare(peer, &report.header, core, now);
        self.findings.update(peer, &report.faults, now);
        if let Some(request) = report.request {
            self.verifier.request(peer, request);
        }
    }

    /// Updates the findings, and exchanges reports while any is open. Fails if this member must
    /// stop.
    pub fn tick(
        &mut self,
        header: Header,
        core: &Core,
        members: &Members,
        peers: &dyn Peers,
        now: u64,
    ) -> Result<(), Stopped> {
        // A failed verification also sets this flag, and must not cause the next one.
        let is_suspect = self.verifier.is_idle() && self.checks.needs_verification.swap(false, Relaxed);
        if is_suspect && !self.verifier.faults.contains_key(&FindingKind::Memory) {
            self.verifier.expedite();
        }
        if now == UNCONFIRMED_TIMEOUTS * self.timeout {
            self.checks.is_unconfirmed.store(false, Relaxed);
        }
        for response in self.reports.take_responses() {
            self.on_report(&response, core, now);
        }
        self.check_loss(now)?;
        self.comparisons.forget(|peer| members.is_removed(peer));
        self.update_faults(core, now);
        self.update_diverged(core);
        let open = self.findings.open_after(now);
        let is_comparing = self.has_loss() || self.comparisons.differences().next().is_some();
        if open.is_empty() && self.waiting.is_empty() && !is_comparing {
            return Ok(());
        }
        for finding in open.iter().filter(|finding| members.is_removed(finding.member)) {
            self.findings.update(finding.member, &Faults::new(), now);
        }
        let own = self.report(header, core, now);
        let verdict = self.verdict(core, now);
        self.respond(&own, members, verdict.is_some(), now);
        let call = to_json(&Call::Integrity(own));
        for member in members.iter().filter(|member| member.id != self.id) {
            self.reports.call(member.id, &call, peers);
        }
        verdict.map_or(Ok(()), Err)
    }

    /// A difference is this member's fault unless a quorum agrees with it.
    fn update_faults(&mut self, core: &Core, now: u64) {
        let outvoted = self.outvoted(&self.reports.since(now.saturating_sub(self.timeout)), core);
        self.comparisons.settle(core);
        let is_unsupported = |difference: &Difference| !difference.is_settled && now - difference.since >= self.timeout;
        let difference = outvoted.or_else(|| self.comparisons.differences().find(is_unsupported));
        self.is_outvoted = outvoted.is_some();
        self.faults = self.verifier.faults.clone();
        if let Some(Difference { peer, kind, index, .. }) = difference {
            self.faults
                .insert(kind, format!("its {} differs from that of member {peer} at entry {index}", kind.name()));
        }
        self.findings.update(self.id, &self.faults, now);
        if self.faults.keys().all(|kind| *kind == FindingKind::File) {
            self.fault_request = None;
        } else if self.fault_request.is_none() {
            self.last_request += 1;
            self.fault_request = Some(self.last_request);
        }
    }

    fn update_diverged(&self, core: &Core) {
        let is_undecided = |difference: Difference| difference.kind == FindingKind::Log && !difference.is_settled;
        let has_other_log = match core.status().leader {
            0 => self.comparisons.differences().any(is_undecided),
            leader => self.contradicts(leader) || self.faults.contains_key(&FindingKind::Log),
        };
        self.checks.has_diverged.store(has_other_log || self.is_outvoted, Relaxed);
    }

    /// Returns this member's difference from a sound quorum among the senders of `reports`.
    fn outvoted(&self, reports: &[&IntegrityReport], core: &Core) -> Option<Difference> {
        reports.iter().find_map(|report| {
            let difference = self.comparisons.difference(report.member)?;
            report.has_quorum(difference.index, reports, &core.conf_state().voters).then_some(difference)
        })
    }

    /// Returns why this member must stop, once a quorum of others has passed its verification.
    fn verdict(&self, core: &Core, now: u64) -> Option<Stopped> {
        let request = self.fault_request?;
        let mut verified = self.reports.since(now.saturating_sub(self.timeout));
        verified.retain(|report| report.has_served(self.id, request));
        let kind = match self.outvoted(&verified, core) {
            Some(Difference { peer, kind: FindingKind::Log, .. }) => return Some(Stopped::Diverged { peer }),
            Some(difference) => difference.kind,
            // A member that is not outvoted stops only if it has a memory fault.
            None => FindingKind::Memory,
        };
        let detail = self.faults.get(&kind)?.clone();
        let has_quorum = verified.iter().any(|report| report.has_quorum(0, &verified, &core.conf_state().voters));
        has_quorum.then_some(Stopped::CorruptState { detail })
    }

    /// Responds to the clients for which every member has verified itself or is unreachable.
    fn respond(&mut self, own: &IntegrityReport, members: &Members, is_stopping: bool, now: u64) {
        let patience = VERDICT_TIMEOUTS * self.timeout;
        let mut reports = self.reports.since(now.saturating_sub(patience));
        reports.push(own);
        for waiting in std::mem::take(&mut self.waiting) {
            let report_of = |id: &u64| reports.iter().find(|report| report.member == *id);
            let is_verified =
                |id: &u64| report_of(id).is_some_and(|report| report.has_served(self.id, waiting.request));
            let (verified, unreachable): (Vec<_>, Vec<_>) =
                members.iter().map(|member| member.id).partition(is_verified);
            let may_finish = |id| {
                let is_working = |report: &&IntegrityReport| !report.header.health.is_hung && !report.cannot_verify;
                now - waiting.since < patience || report_of(id).is_some_and(is_working)
            };
            if is_stopping || !unreachable.iter().any(may_finish) {
                let findings = self.findings.open_after(waiting.since);
                channel::respond(waiting.reply, Verification { verified, unreachable, findings });
            } else if !waiting.reply.is_closed() {
                self.waiting.push(waiting);
            }
        }
    }
}
