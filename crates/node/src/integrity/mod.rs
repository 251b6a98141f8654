//! Detects a member whose log, state or files are corrupt, and decides how that member reacts.
//!
//! For example, members 1 and 2 are restored from old VM snapshots, and member 3 returns:
//!
//! 1. The first message from the leader has a different log hash (`comparisons`). Member 3 ignores
//!    the leader, and serves no reads.
//! 2. Member 3 exchanges reports with all members (`reports`), and learns that members 1 and 2
//!    agree. They are a quorum, so member 3 is *outvoted*. All three members record that
//!    (`findings`).
//! 3. Member 3 asks the other members to verify their memory and their files (`verifier`). Both
//!    pass, and member 3 stops.
//!
//! A *fault* is a check that fails on this member now. A *finding* is the record of a fault, which
//! all members keep. The *verdict* is the decision that this member must stop. A *loss* is a
//! leader's claim that this member's log lacks entries that it has acknowledged.
//!
//! A bug can make a check fail everywhere. Then no member is outvoted, and all keep running.
//! `docs/design/integrity.md` gives the reasons for these rules.

mod comparisons;
mod findings;
pub mod log_comparison;
mod reports;
mod verifier;

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};

use raft::eraftpb::MessageType;
use raftkv_channels as channel;
use raftkv_channels::cells::FromNode;
use raftkv_channels::state_checks::StateChecks;
use raftkv_cluster::metrics::Metrics;
use raftkv_cluster::status::{Finding, FindingKind, Verification};
use raftkv_cluster::{LogPosition, MemberId};
use raftkv_transport::{Hashes, MessageHeader, Packet, Peers};
use raftkv_wal::snapshot::Meta;
use tokio::sync::oneshot;

use self::comparisons::{Comparisons, PeerDifference};
use self::findings::Findings;
use self::reports::Reports;
use self::verifier::Verifier;
use crate::commits::Commits;
use crate::core::Core;
use crate::formats::call::{Call, to_json};
use crate::formats::integrity_report::{Faults, IntegrityReport};
use crate::membership::members::Members;
use crate::timer::Tick;
use crate::{NodeIo, Settings, Stopped};

/// Election timeouts to wait for the reports that show which of two differing members is wrong.
/// Reads wait meanwhile, so this is less than the request timeout.
const VERDICT_TIMEOUTS: u64 = 3;

/// After a restart, stale reads wait for a leader to compare this member's log. They stop waiting
/// after this many election timeouts.
const UNCONFIRMED_TIMEOUTS: u64 = 2;

/// Ticks for which a member that has lost entries waits for the leader to compare their logs.
const COMPARISON_TICKS_MAX: u64 = 10;

/// The number of failed file repairs after which a member counts as corrupt, and avoids becoming
/// the leader.
const FILE_REPAIRS_MAX: u32 = 2;

/// The integrity checks of a member. Times are in ticks.
pub struct Integrity {
    id: MemberId,
    boot: u64,
    election_ticks: u64,
    checks: Arc<StateChecks>,
    to_service: Arc<FromNode>,
    comparisons: Comparisons,
    verifier: Verifier,
    findings: Findings,
    reports: Reports,
    /// The checks that fail on this member now.
    faults: Faults,
    /// Whether the members of a quorum agree with each other, and differ from this member.
    is_outvoted: bool,
    /// The number of the last verification request that this member has issued to all members.
    last_request: u64,
    /// Set while this member has a fault that needs a restart. It is the number of the verification
    /// request that a quorum must pass before this member stops.
    fault_request: Option<u64>,
    waiting: Vec<PendingVerification>,
    loss: Option<Loss>,
    metrics: Arc<Metrics>,
}

/// A leader's claim that this member has acknowledged entries that its log lacks.
#[derive(Clone, Copy)]
pub struct Loss {
    pub leader: MemberId,
    /// The commit index in the leader's heartbeat.
    pub commit: u64,
    /// The last index in this member's log.
    pub last: u64,
    /// The tick at which the claim arrived.
    pub since: Tick,
}

/// A client that waits for the verification of all members.
struct PendingVerification {
    reply: oneshot::Sender<Verification>,
    request: u64,
    since: Tick,
}

impl Integrity {
    /// `is_fresh` tells whether the member starts with an unused log.
    pub fn new<A>(settings: &Settings, io: &NodeIo<A>, is_fresh: bool) -> Self {
        // After a restart, stale reads first wait for a leader to compare this member's log.
        io.cells.from_node.is_unconfirmed.store(!is_fresh, Relaxed);
        Integrity {
            id: settings.id,
            boot: settings.process.boot,
            election_ticks: settings.election_ticks as u64,
            checks: io.cells.to_node.checks.clone(),
            to_service: io.cells.from_node.clone(),
            comparisons: Comparisons::new(io.cells.to_node.checks.clone()),
            verifier: Verifier::new(io.scrubber.clone(), settings.verify_interval, settings.tick, settings.seed),
            findings: Findings::new(io.cells.clock.clone(), io.metrics.clone()),
            reports: Reports::default(),
            faults: Faults::new(),
            is_outvoted: false,
            last_request: 0,
            fault_request: None,
            waiting: Vec::new(),
            loss: None,
            metrics: io.metrics.clone(),
        }
    }

    /// Whether this member has a fault that it cannot repair while it runs.
    pub fn is_corrupt(&self) -> bool {
        self.fault_request.is_some() || self.verifier.file_failures > FILE_REPAIRS_MAX
    }

    /// Whether corrupt files were set aside, and new files can be written from the in-memory state.
    /// That requires that the member has no other fault.
    fn needs_new_files(&self) -> bool {
        let has_only_file_fault = self.verifier.faults.keys().eq([&FindingKind::File]);
        self.verifier.may_repair && has_only_file_fault && self.fault_request.is_none()
    }

    /// Whether this member must not respond to clients from its state.
    pub fn has_diverged(&self) -> bool {
        self.to_service.has_diverged.load(Relaxed)
    }

    /// Whether the log of a peer contradicts this member's.
    fn contradicts(&self, peer: MemberId) -> bool {
        self.comparisons.difference(peer).is_some_and(|difference| difference.kind == FindingKind::Log)
    }

    /// Records a leader's claim that this member has lost entries. The node then drops all raft
    /// messages until the logs are compared.
    ///
    /// The comparison distinguishes two cases. If only this member was rolled back, its log is a
    /// prefix of the leader's log, and it may rejoin. If a majority was rolled back, that majority
    /// may have acknowledged other writes since, and must keep them.
    pub fn on_loss(&mut self, loss: Loss) {
        self.loss.get_or_insert(loss);
    }

    /// Whether a leader has found that this member lacks entries, and the logs are not compared
    /// yet.
    pub fn has_loss(&self) -> bool {
        self.loss.is_some()
    }

    /// Resolves a loss once the logs are compared, or the comparison has timed out.
    fn check_loss(&mut self, now: Tick) -> Result<(), Stopped> {
        let Some(Loss { leader, since, .. }) = self.loss else { return Ok(()) };
        let is_compared = self.contradicts(leader) || self.comparisons.agrees_at(leader, self.checks.applied());
        if is_compared || now - since >= COMPARISON_TICKS_MAX { self.resolve_loss() } else { Ok(()) }
    }

    /// Fails with `DataLost` if a leader has claimed a loss, unless this member's log contradicts
    /// that leader's log. In that case, a quorum decides between the two logs.
    pub fn resolve_loss(&mut self) -> Result<(), Stopped> {
        let Some(Loss { leader, commit, last, .. }) = self.loss else { return Ok(()) };
        if self.contradicts(leader) {
            self.loss = None;
            return Ok(());
        }
        Err(Stopped::DataLost { leader, commit, last })
    }

    /// Compares the hashes in a packet. Returns whether raft may see its message.
    pub fn check_packet(&mut self, packet: &Packet, core: &Core, now: Tick) -> bool {
        let Packet { header, message } = packet;
        let from = MemberId(message.from);
        self.comparisons.compare(from, header, core, now);
        if let Some(hash) = header.previous_log_hash {
            self.comparisons.compare_append(message, hash, core, now);
        }
        let Some(PeerDifference { kind, since, .. }) = self.comparisons.difference(from) else { return true };
        self.update_diverged(core);

        // Drop all messages from a peer with a different log. Raft would count this member as
        // having entries that it lacks, and would overwrite this member's data.
        if kind == FindingKind::Log {
            return false;
        }

        // The logs agree, but the states differ.
        match message.get_msg_type() {
            MessageType::MsgAppend => !self.is_outvoted,
            // Reads wait for a verdict, but only for a limited time. If the states of all members
            // differ, there will never be a verdict.
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
                !self.is_outvoted && now - since >= VERDICT_TIMEOUTS * self.election_ticks
            }
            _ => true,
        }
    }

    /// Compares a snapshot from a peer with this member's log. Returns whether the snapshot may be
    /// installed.
    ///
    /// If this member's log contradicts the sender's, it may hold the only copy of acknowledged
    /// writes, so the snapshot must not replace it.
    pub fn check_snapshot(&mut self, from: MemberId, meta: &Meta, published: u64, core: &Core, now: Tick) -> bool {
        self.comparisons.compare_snapshot(from, meta, published, core, now);
        !self.contradicts(from)
    }

    /// Returns the hashes at the `applied` entry, for the header of a message.
    pub fn hashes_at(&self, applied: u64, core: &Core) -> Option<Hashes> {
        self.comparisons.hashes_at(applied, core)
    }

    /// Releases the stale reads that wait after a restart until a leader has compared this member's
    /// log with its own.
    pub fn confirm_log(&self) {
        self.to_service.is_unconfirmed.store(false, Release);
    }

    /// Makes a verification due now, because there is a sign of corruption.
    pub fn suspect_corruption(&mut self) {
        self.verifier.expedite();
    }

    /// Records the result of a finished verification. Returns whether it has just found corrupt
    /// files that a repair can replace.
    pub fn collect_verification(&mut self, now: Tick) -> bool {
        let is_complete = self.verifier.collect(now);
        if is_complete {
            self.metrics.integrity_verifications.inc();
        }
        is_complete && self.needs_new_files()
    }

    /// Starts a verification if one is due. `snapshot` is the position of the snapshot that a
    /// restart would load.
    pub fn verify_if_due<A>(&mut self, commits: &mut Commits<A>, snapshot: LogPosition, now: Tick) {
        self.verifier.start_if_due(commits, snapshot, now);
    }

    /// Returns the findings that were still open after the tick `since`.
    pub fn findings(&self, since: Tick) -> Vec<Finding> {
        self.findings.open_after(since)
    }

    /// Returns why the last verification could not read the files, if it could not.
    pub fn verify_error(&self) -> Option<String> {
        self.verifier.error.clone()
    }

    /// Returns the paths of the copies of older data in the data directory.
    pub fn leftover_copies(&self) -> Vec<String> {
        self.checks.set_aside.lock().iter().map(|dir| dir.display().to_string()).collect()
    }

    /// Forgets what an earlier process of a peer has reported or requested.
    pub fn on_restart(&mut self, peer: MemberId) {
        self.comparisons.forget(|id| id == peer);
        self.verifier.forget_request(peer);
    }

    /// Asks all members, including this one, to verify their memory and their files.
    pub fn verify_all(&mut self, reply: oneshot::Sender<Verification>, now: Tick) {
        self.last_request += 1;
        self.verifier.request(self.id, self.last_request);
        self.waiting.push(PendingVerification { reply, request: self.last_request, since: now });
    }

    /// Returns this member's report for its peers.
    pub fn report(&self, header: MessageHeader, core: &Core, now: Tick) -> IntegrityReport {
        let client_request = self.waiting.last().map(|waiting| waiting.request);
        IntegrityReport {
            member: self.id,
            sent_at: (self.boot, now),
            header,
            voters: core.configuration().voters.clone(),
            faults: self.faults.clone(),
            comparisons: self.comparisons.results(),
            // The newer request also serves the older one.
            request: client_request.max(self.fault_request),
            served: self.verifier.served(),
            cannot_verify: self.verifier.is_blocked(),
        }
    }

    /// Handles a peer's report, which arrived as a call or as a response.
    pub fn on_report(&mut self, report: &IntegrityReport, core: &Core, now: Tick) {
        let peer = report.member;
        if peer == self.id {
            return;
        }
        let is_current = self.reports.insert(report, now);
        if !is_current {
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
        header: MessageHeader,
        core: &Core,
        members: &Members,
        peers: &dyn Peers,
        now: Tick,
    ) -> Result<(), Stopped> {
        self.verify_if_suspect();
        if now.ticks_since_start() == UNCONFIRMED_TIMEOUTS * self.election_ticks {
            self.confirm_log();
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
        match verdict {
            Some(stopped) => Err(stopped),
            None => Ok(()),
        }
    }

    /// Makes a verification due if the state has failed its check during a snapshot or a backup,
    /// or if the log's last file is gone.
    fn verify_if_suspect(&mut self) {
        if !self.verifier.is_idle() {
            return;
        }
        let is_suspect = self.checks.needs_verification.swap(false, Relaxed);
        // A failed verification also sets the flag, and must not trigger another verification.
        if is_suspect && !self.verifier.faults.contains_key(&FindingKind::Memory) {
            self.verifier.expedite();
        }
        // If the last verification has failed, the next one waits for the verifier's backoff.
        let has_failed = self.verifier.faults.contains_key(&FindingKind::File) || self.verifier.is_blocked();
        if self.checks.is_last_frame_lost.swap(false, Relaxed) && !has_failed {
            self.verifier.expedite();
        }
    }

    /// Collects this member's faults from its last verification, the check for a moved data
    /// directory, and the comparisons with its peers.
    ///
    /// A difference counts as this member's fault if this member is outvoted, or if no quorum has
    /// agreed with this member within an election timeout.
    fn update_faults(&mut self, core: &Core, now: Tick) {
        let recent_reports = self.reports.since(now.earlier_by(self.election_ticks));
        let outvoted = self.outvoted(&recent_reports, core);
        self.comparisons.find_peers_at_fault(core);
        let lacks_quorum =
            |difference: &PeerDifference| !difference.is_peer_at_fault && now - difference.since >= self.election_ticks;
        let difference = outvoted.or_else(|| self.comparisons.differences().find(lacks_quorum));
        self.is_outvoted = outvoted.is_some();

        self.faults = self.verifier.faults.clone();
        if let Some(path) = &*self.checks.moved_dir.lock() {
            let detail = format!(
                "its data directory {} was moved or unmounted while in use. Put it back before you restart the member, \
                 which would otherwise start without its data",
                path.display()
            );
            self.faults.insert(FindingKind::File, detail);
        }
        if let Some(PeerDifference { peer, kind, index, .. }) = difference {
            let detail = format!("its {} differs from that of member {peer} at entry {index}", kind.name());
            self.faults.insert(kind, detail);
        }
        self.findings.update(self.id, &self.faults, now);

        // The member replaces bad files while it runs. Every other fault needs a restart.
        if self.faults.keys().all(|kind| *kind == FindingKind::File) {
            self.fault_request = None;
        } else if self.fault_request.is_none() {
            self.last_request += 1;
            self.fault_request = Some(self.last_request);
        }
    }

    /// Updates the shared flag that says whether this member has diverged. While the flag is set,
    /// clients must not see this member's state.
    fn update_diverged(&self, core: &Core) {
        let is_undecided =
            |difference: PeerDifference| difference.kind == FindingKind::Log && !difference.is_peer_at_fault;
        let has_other_log = match core.status().leader {
            None => self.comparisons.differences().any(is_undecided),
            Some(leader) => self.contradicts(leader) || self.faults.contains_key(&FindingKind::Log),
        };
        self.to_service.has_diverged.store(has_other_log || self.is_outvoted, Relaxed);
    }

    /// Returns the difference from a peer that has outvoted this member, if any.
    ///
    /// A peer outvotes this member if they differ, and `reports` show that a sound quorum agrees
    /// with the peer. A member is *sound* if it has no fault, and its disk is neither full nor
    /// hung.
    fn outvoted(&self, reports: &[&IntegrityReport], core: &Core) -> Option<PeerDifference> {
        for report in reports {
            if let Some(difference) = self.comparisons.difference(report.member)
                && report.has_quorum(difference.index, reports, &core.configuration().voters)
            {
                return Some(difference);
            }
        }
        None
    }

    /// Returns why this member must stop, if it must. There is a verdict only after a quorum of
    /// other members has passed the verification that this member requested.
    fn verdict(&self, core: &Core, now: Tick) -> Option<Stopped> {
        let request = self.fault_request?;
        let mut verified = self.reports.since(now.earlier_by(self.election_ticks));
        verified.retain(|report| report.has_served(self.id, request));
        let kind = match self.outvoted(&verified, core) {
            Some(PeerDifference { peer, kind: FindingKind::Log, .. }) => return Some(Stopped::Diverged { peer }),
            Some(difference) => difference.kind,
            // A member that is not outvoted stops only if it has a memory fault.
            None => FindingKind::Memory,
        };
        let detail = self.faults.get(&kind)?.clone();

        // The cluster must be able to continue without this member. With index 0, an agreement at
        // any entry counts.
        let has_quorum = verified.iter().any(|report| report.has_quorum(0, &verified, &core.configuration().voters));
        if has_quorum { Some(Stopped::CorruptState { detail }) } else { None }
    }

    /// Responds to each client's verification request once every member has verified itself or is
    /// unreachable.
    fn respond(&mut self, own: &IntegrityReport, members: &Members, is_stopping: bool, now: Tick) {
        let report_age_ticks_max = VERDICT_TIMEOUTS * self.election_ticks;
        let mut reports = self.reports.since(now.earlier_by(report_age_ticks_max));
        reports.push(own);
        for waiting in std::mem::take(&mut self.waiting) {
            let report_of = |id: &MemberId| reports.iter().find(|report| report.member == *id);
            let is_verified =
                |id: &MemberId| report_of(id).is_some_and(|report| report.has_served(self.id, waiting.request));
            let (verified, unreachable): (Vec<_>, Vec<_>) =
                members.iter().map(|member| member.id).partition(is_verified);

            // Keep waiting for a member if the request is recent, or if the member reports neither
            // a hung disk nor unreadable files.
            let may_finish = |id| {
                let is_working = |report: &&IntegrityReport| !report.header.health.is_hung && !report.cannot_verify;
                now - waiting.since < report_age_ticks_max || report_of(id).is_some_and(is_working)
            };
            if is_stopping || !unreachable.iter().any(may_finish) {
                let findings = self.findings.open_after(waiting.since);
                channel::respond(waiting.reply, Verification { verified, unreachable, findings });
            } else if !waiting.reply.is_closed() {
                self.waiting.push(waiting);
            }
        }
    }

    /// Panics if this member knows that its state is wrong, and does not act on that.
    pub fn check_invariants(&self) {
        if self.is_outvoted {
            assert!(self.has_diverged(), "an outvoted member serves clients");
        }
        let needs_restart = self.faults.keys().any(|kind| *kind != FindingKind::File);
        assert_eq!(self.fault_request.is_some(), needs_restart, "a verification request for {:?}", self.faults);
    }
}
