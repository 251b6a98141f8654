//! Tracks the cluster members and their data directories.
//!
//! Each data directory has a random directory ID. A node accepts only the first directory ID that
//! it sees for a member. The member ID of a removed member is never reused.
//!
//! A *process* is one start of a member. It consists of the directory ID, the boot number, and the
//! *profile*: the member's name, its settings, and the newest *command format* that it can apply.
//! The node learns of a process twice: first from the peer's handshake, and later from the log,
//! where the leader records the process. Snapshots hold only the processes from the log, because
//! all members must agree on a snapshot's contents.
//!
//! A *removed* member has left the cluster for any reason. It is also *replaced* if an empty data
//! directory at its address has taken its place. Its machine may then rejoin under a new ID.
//!
//! An *older cluster* is one that ran earlier at the same addresses. Its leftover processes can use
//! the same member IDs, so a new cluster must ignore them while it bootstraps.

mod address_book;
mod vote_guard;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use raft::eraftpb::Message;
use raftkv_channels::usage::Usage;
use raftkv_channels::{ClusterChange, Conflict, JoinRequest, JoinerDirectory};
use raftkv_cluster::discovery::ClusterView;
use raftkv_cluster::settings::{MemberSettings, Requirements, SharedSettings, TooSmall};
use raftkv_cluster::{
    ClusterId, LearnerReason, LogPosition, Member, MemberId, PeerUrl, Process, Profile, ReplacedMember,
};
use raftkv_wal::snapshot::Meta;
use tokio::sync::watch;

use self::address_book::AddressBook;
use self::vote_guard::VoteGuard;
use crate::core::Configuration;

/// Maximum number of replaced members that are remembered. Older ones cannot rejoin, as if an
/// operator had removed them.
const REPLACED_MAX: usize = 64;

/// The membership as this node knows it.
#[derive(Debug, Default)]
pub struct Members {
    id: MemberId,
    /// The first cluster ID in the log wins.
    cluster_id: Option<ClusterId>,
    initial_members: Vec<Member>,
    members: BTreeMap<MemberId, Member>,
    address_book: AddressBook,
    voters: BTreeSet<MemberId>,
    /// The learners that wait for an operator to promote them, or that replace a voter.
    learner_reasons: BTreeMap<MemberId, LearnerReason>,
    removed: BTreeSet<MemberId>,
    /// The removed members that may rejoin, oldest first.
    replaced: Vec<ReplacedMember>,
    /// The members from before a restore or a recovery. An entry is dropped when the member that
    /// now uses its URLs moves or is removed.
    pub former_members: Vec<Member>,
    /// Each member's process, from a handshake or else from the log. A member keeps the first
    /// directory ID that was recorded for it.
    processes: BTreeMap<MemberId, Process>,
    /// Each member's process according to the replicated log.
    logged: BTreeMap<MemberId, Process>,
    /// Directory IDs from handshakes that are not persisted yet.
    unwritten_directory_ids: BTreeMap<MemberId, u64>,
    /// The newest command format that the log may contain. It is 0 before the bootstrap.
    command_format: u32,
    /// The settings of the current voters, published through [`Members::watch_settings`].
    settings: watch::Sender<SharedSettings>,
    /// The size of the state, which the applier keeps current.
    pub usage: Arc<Usage>,
    /// The last rejected directory ID of each member.
    rejected: BTreeMap<MemberId, u64>,
    /// Peers that this node accepts although its log does not list them yet.
    unlisted_peers: BTreeSet<MemberId>,
    pub vote_guard: VoteGuard,
}

/// The result of checking a peer's directory ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryCheck {
    /// The directory ID matches the recorded ID.
    Known,
    /// No directory ID was recorded. The new ID must be persisted before the peer's messages are
    /// accepted.
    New,
    /// The directory ID differs from the recorded ID.
    Other,
    /// The member was removed.
    Removed,
    /// The member ID is unknown to this node.
    NotAMember,
}

impl Members {
    /// Builds the membership from a snapshot and the locally persisted `directory_ids`.
    ///
    /// `fresh` says that the data directory has never participated in the cluster.
    pub fn new(id: MemberId, meta: &Meta, directory_ids: BTreeMap<MemberId, u64>, fresh: bool) -> Self {
        let process = |directory_id| Process { directory_id, ..Process::default() };
        let mut members = Members {
            id,
            initial_members: meta.initial_members.clone(),
            processes: directory_ids.into_iter().map(|(id, directory_id)| (id, process(directory_id))).collect(),
            vote_guard: VoteGuard::new(id, fresh),
            ..Members::default()
        };
        members.restore(meta);
        members
    }

    /// Replaces the membership with that of a snapshot.
    pub fn restore(&mut self, meta: &Meta) {
        self.cluster_id = self.cluster_id.or(meta.cluster_id);
        self.members = meta.members.iter().map(|member| (member.id, member.clone())).collect();
        self.address_book.on_members_changed(self.id, &self.members);
        self.voters = meta.voters.iter().copied().collect();
        self.learner_reasons = meta.learner_reasons.clone();
        self.removed = meta.removed.clone();
        self.replaced = meta.replaced.clone();
        self.former_members = meta.former_members.clone();
        self.command_format = meta.command_format;
        self.logged = meta.processes.clone();
        for (id, process) in &self.logged {
            self.processes.entry(*id).or_insert_with(|| process.clone());
        }
        self.publish_settings();
    }

    /// Sets this node's own process.
    pub fn set_own(&mut self, process: Process) {
        self.processes.insert(self.id, process);
        self.publish_settings();
    }

    /// Returns the metadata for a snapshot at this position.
    pub fn meta(&self, position: LogPosition, log_hash: u64, configuration: &Configuration) -> Meta {
        Meta {
            index: position.index,
            term: position.term,
            log_hash,
            cluster_id: self.cluster_id,
            voters: configuration.voters.clone(),
            voters_outgoing: configuration.voters_outgoing.clone(),
            learners: configuration.learners.clone(),
            learners_next: configuration.learners_next.clone(),
            auto_leave: configuration.auto_leave,
            members: self.list(),
            initial_members: self.initial_members.clone(),
            processes: self.logged.clone(),
            command_format: self.command_format,
            learner_reasons: self.learner_reasons.clone(),
            removed: self.removed.clone(),
            replaced: self.replaced.clone(),
            former_members: self.former_members.clone(),
            ..Meta::default()
        }
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Records a cluster ID and the initial command format from the log. Only the first cluster ID
    /// takes effect. Returns whether `cluster_id` was the first.
    pub fn learn_cluster_id(&mut self, cluster_id: ClusterId, command_format: u32) -> bool {
        // A joining member knows the cluster ID before it receives the log.
        if self.command_format == 0 {
            self.command_format = command_format;
        }
        let is_first = self.cluster_id.is_none();
        self.cluster_id.get_or_insert(cluster_id);
        is_first
    }

    pub fn own_id(&self) -> MemberId {
        self.id
    }

    pub fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Whether this node has yet to apply the entry that adds it to the cluster.
    pub fn is_joining(&self) -> bool {
        !self.members.contains_key(&self.id) && !self.is_removed(self.id)
    }

    /// Returns an ID that no member has ever had: `preferred` if possible, or else the lowest. A
    /// `preferred` of 0 means no preference.
    pub fn unused_id(&self, preferred: MemberId) -> MemberId {
        let is_used = |id: MemberId| self.members.contains_key(&id) || self.removed.contains(&id);
        if preferred != MemberId(0) && !is_used(preferred) {
            return preferred;
        }
        (1..).map(MemberId).find(|id| !is_used(*id)).expect("there are few members")
    }

    /// Returns the member that has this directory ID in the log.
    pub fn id_of_directory(&self, directory_id: u64) -> Option<MemberId> {
        self.logged.iter().find(|(_, process)| process.directory_id == directory_id).map(|(id, _)| *id)
    }

    /// Whether the data directory of member `id` is known, which shows that the member has started.
    pub fn has_started(&self, id: MemberId) -> bool {
        self.processes.contains_key(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns the members as the log lists them.
    pub fn list(&self) -> Vec<Member> {
        self.members.values().cloned().collect()
    }

    /// Returns the members at the URLs where they can be reached.
    pub fn addresses(&self) -> Vec<Member> {
        self.iter().map(|member| self.address_book.look_up(member)).collect()
    }

    /// Records where discovery found a peer. Returns whether its address has changed.
    pub fn locate(&mut self, peer: MemberId, url: PeerUrl) -> bool {
        self.address_book.locate(peer, url, &self.members)
    }

    /// Sets the URLs at which this process listens. Fails if its peers could not reach them.
    pub fn advertise(&mut self, urls: &[PeerUrl]) -> Result<(), Conflict> {
        self.address_book.advertise(urls);
        self.address_book.on_members_changed(self.id, &self.members);
        match self.pending_move() {
            Some(own) => self.check_reachable(&own),
            None => Ok(()),
        }
    }

    /// Returns this member at its advertised URLs, if the log still lists it at older ones.
    pub fn pending_move(&self) -> Option<Member> {
        if !self.members.contains_key(&self.id) {
            return None;
        }
        let urls = self.address_book.unlisted_urls()?;
        Some(Member { id: self.id, urls: urls.to_vec() })
    }

    /// Whether member `id` is a learner that waits for an operator to promote it.
    pub fn awaits_operator(&self, id: MemberId) -> bool {
        self.learner_reasons.get(&id) == Some(&LearnerReason::AwaitsOperator)
    }

    /// Whether member `id` is a voter, or a learner that replaces a voter. Only the settings of
    /// these members affect the cluster.
    fn counts_as_voter(&self, id: MemberId) -> bool {
        self.voters.contains(&id) || self.learner_reasons.get(&id) == Some(&LearnerReason::ReplacesVoter)
    }

    pub fn is_removed(&self, id: MemberId) -> bool {
        self.removed.contains(&id)
    }

    /// Returns a removed member if its machine may rejoin.
    pub fn replaced(&self, id: MemberId) -> Option<&Member> {
        self.replaced.iter().map(|replaced| &replaced.member).find(|member| member.id == id)
    }

    pub fn removed(&self) -> impl Iterator<Item = MemberId> {
        self.removed.iter().copied()
    }

    /// Returns this member's view of the cluster, for discovery.
    pub fn view(&self, leader: Option<MemberId>, commit: u64, last: LogPosition, is_temporary: bool) -> ClusterView {
        ClusterView {
            id: self.id,
            boot: self.processes.get(&self.id).map_or(0, |own| own.boot),
            urls: self.address_book.advertised.clone(),
            is_moving: self.pending_move().is_some(),
            cluster_id: self.cluster_id,
            leader,
            commit,
            last,
            command_format: self.command_format,
            initial_members: self.initial_members.clone(),
            members: self.list(),
            voters: self.voters.iter().copied().collect(),
            directories: self.processes.iter().map(|(id, process)| (*id, process.directory_id)).collect(),
            replaced: self.replaced.clone(),
            former_members: self.former_members.clone(),
            is_temporary,
            // Only the node knows the connections.
            is_fully_connected: false,
            requirements: self.requirements(),
        }
    }

    /// Checks the directory ID in a peer's handshake, and records the peer's process.
    ///
    /// The first directory ID is trusted.
    pub fn check_process(&mut self, peer: MemberId, process: Process) -> DirectoryCheck {
        if self.removed.contains(&peer) {
            return DirectoryCheck::Removed;
        }
        if peer == self.id || !self.members.contains_key(&peer) {
            return DirectoryCheck::NotAMember;
        }
        let check = match self.processes.get_mut(&peer) {
            Some(known) if known.directory_id == process.directory_id => {
                // Ignore a delayed handshake from an earlier process.
                if process.supersedes(known) {
                    *known = process;
                }
                DirectoryCheck::Known
            }
            Some(_) => DirectoryCheck::Other,
            None => {
                self.unwritten_directory_ids.insert(peer, process.directory_id);
                self.processes.insert(peer, process);
                DirectoryCheck::New
            }
        };
        self.publish_settings();
        check
    }

    /// Returns the directory IDs that must be persisted now, by member ID.
    ///
    /// The directory ID of a peer that may belong to an older cluster stays in memory only. If it
    /// were persisted, it would permanently lock out the new member with the same member ID.
    pub fn take_directory_ids_to_write(&mut self) -> BTreeMap<MemberId, u64> {
        let mut unwritten = mem::take(&mut self.unwritten_directory_ids);
        let due = unwritten.extract_if(.., |peer, _| !self.may_be_of_older_cluster(*peer)).collect();
        self.unwritten_directory_ids = unwritten;
        due
    }

    /// Forgets the directory IDs of the peers that rejected this initial member. Call it once the
    /// cluster is bootstrapped, which proves that those peers belong to an older cluster.
    pub fn forget_older_cluster(&mut self) {
        for (peer, _) in self.unwritten_directory_ids.extract_if(.., |peer, _| self.vote_guard.is_rejected_by(*peer)) {
            match self.logged.get(&peer) {
                Some(logged) => self.processes.insert(peer, logged.clone()),
                None => self.processes.remove(&peer),
            };
        }
        self.publish_settings();
    }

    /// Records a connection from a peer that the log does not list yet.
    pub fn note_unlisted(&mut self, peer: MemberId) {
        self.unlisted_peers.insert(peer);
    }

    /// Returns the unlisted peers that have since appeared in the log. They must redo their
    /// handshake, because their directory IDs and names were not recorded.
    pub fn take_newly_listed(&mut self) -> Vec<MemberId> {
        self.unlisted_peers.extract_if(.., |id| self.members.contains_key(id)).collect()
    }

    /// Records a rejected directory ID. Returns whether it differs from the peer's previous one.
    pub fn is_new_rejection(&mut self, peer: MemberId, directory_id: u64) -> bool {
        self.rejected.insert(peer, directory_id) != Some(directory_id)
    }

    /// Records a member's process from the log. Ignores earlier boots and other data directories.
    pub fn learn(&mut self, id: MemberId, process: Process) {
        if !self.members.contains_key(&id) {
            return;
        }
        if let Some(logged) = self.logged.get(&id)
            && (logged.directory_id != process.directory_id || logged.supersedes(&process))
        {
            return;
        }

        self.processes.entry(id).or_insert_with(|| process.clone());
        self.logged.insert(id, process);
        self.raise_command_format();
        self.publish_settings();
    }

    /// Returns a member whose process is missing from the log or outdated there.
    ///
    /// For example, member 2 restarts with a new name. It announces the name to all members, and
    /// the leader replicates it. A later leader may still remember the old name, but does not
    /// restore it, because the log has a later boot.
    pub fn pending_update(&self) -> Option<(MemberId, Process)> {
        for &id in self.members.keys() {
            if let Some(announced) = self.processes.get(&id)
                && self.log_lacks(id, announced)
            {
                return Some((id, announced.clone()));
            }
        }
        None
    }

    /// Whether the log has no process for member `id`, or only an earlier process with a different
    /// profile.
    fn log_lacks(&self, id: MemberId, process: &Process) -> bool {
        match self.logged.get(&id) {
            Some(logged) => process.supersedes(logged) && process.profile != logged.profile,
            None => true,
        }
    }

    /// Returns a member's latest profile, without its settings.
    pub fn profile(&self, id: MemberId) -> Profile {
        Profile { settings: MemberSettings::new(), ..self.latest_profile(id).cloned().unwrap_or_default() }
    }

    /// Returns the settings of the current voters.
    pub fn settings(&self) -> watch::Ref<'_, SharedSettings> {
        self.settings.borrow()
    }

    pub fn watch_settings(&self) -> watch::Receiver<SharedSettings> {
        self.settings.subscribe()
    }

    fn settings_of(&self, id: MemberId) -> MemberSettings {
        self.latest_profile(id).map(|profile| profile.settings.clone()).unwrap_or_default()
    }

    /// Returns the profile of a member's latest known start.
    ///
    /// A profile from a handshake takes effect before the log records it. Otherwise a new cluster
    /// would briefly list its members without client URLs, and a cluster that restarts with a
    /// longer retention would apply the old retention.
    fn latest_profile(&self, id: MemberId) -> Option<&Profile> {
        let latest = match (self.processes.get(&id), self.logged.get(&id)) {
            (Some(announced), Some(logged)) if id == self.id || announced.supersedes(logged) => announced,
            (_, Some(logged)) => logged,
            (announced, None) => announced?,
        };
        Some(&latest.profile)
    }

    /// Checks that a member's memory can hold the state.
    pub fn check_memory(&self, id: MemberId) -> Result<(), TooSmall> {
        self.requirements().check(&self.settings_of(id))
    }

    fn requirements(&self) -> Requirements {
        self.usage.requirements(&self.settings())
    }

    /// Publishes the current settings of the voters and of this member to all subscribers.
    fn publish_settings(&self) {
        let voters = self.members.keys().copied().filter(|id| self.counts_as_voter(*id));
        let voters = voters.map(|id| (id, self.settings_of(id))).collect();
        let own = self.processes.get(&self.id).map(|own| own.profile.settings.clone());
        self.settings.send_modify(|settings| {
            settings.voters = voters;
            // A member that has applied its own removal has no process, but its tasks still run.
            if let Some(own) = own {
                settings.own = own;
            }
        });
    }

    /// Returns the newest command format that every member supports.
    pub fn command_format(&self) -> u32 {
        self.command_format
    }

    /// Returns the members that are not known to support a command format.
    pub fn too_old_for(&self, format: u32) -> impl Iterator<Item = MemberId> {
        let is_too_old =
            move |id: &MemberId| self.logged.get(id).is_none_or(|known| known.profile.command_format < format);
        self.members.keys().copied().filter(is_too_old)
    }

    /// Enables the newest command format that every member supports. This is irreversible, because
    /// the log may contain such commands from then on.
    fn raise_command_format(&mut self) {
        let format = |id| self.logged.get(id).map_or(0, |process| process.profile.command_format);
        let common = self.members.keys().map(format).min().unwrap_or(0);
        self.command_format = self.command_format.max(common);
    }

    /// Applies a committed membership change. `configuration` is raft's configuration after it.
    pub fn apply(&mut self, change: &ClusterChange, configuration: &Configuration) {
        let before = self.list();
        match change {
            ClusterChange::Add(member) | ClusterChange::Move(member) => {
                self.members.insert(member.id, member.clone());
            }
            ClusterChange::Join(request) => self.apply_join(request),
            ClusterChange::Promote(id) => {
                self.learner_reasons.remove(id);
            }
            ClusterChange::Remove(id) => self.forbid_rejoin(*id),
            ClusterChange::Lead(_) => {}
        }
        if let Some(id) = change.removed() {
            // Only a removal by an operator keeps the machine from rejoining.
            if !matches!(change, ClusterChange::Remove(_)) {
                self.allow_rejoin(id);
            }
            self.remove(id);
        }
        self.prune_former_members(&before);
        self.address_book.on_members_changed(self.id, &self.members);
        self.voters = configuration.voters.iter().copied().collect();
        self.publish_settings();
    }

    /// Drops the former members whose URLs were in use `before` a change, and are now unused.
    /// From then on, a machine at those URLs must be added as a new member.
    fn prune_former_members(&mut self, before: &[Member]) {
        self.former_members.retain(|former| {
            let has_same_address = |member: &Member| member.is_at(&former.urls);
            let was_in_use = before.iter().any(has_same_address);
            let is_vacated = was_in_use && !self.members.values().any(has_same_address);
            !is_vacated
        });
    }

    /// Forgets all replaced members at the URLs of member `id`, which an operator is removing.
    /// Otherwise the removed machine could rejoin with the data directory of one of those members.
    fn forbid_rejoin(&mut self, id: MemberId) {
        let Some(removed) = self.get(id).or(self.replaced(id)).cloned() else { return };
        self.replaced.retain(|replaced| !replaced.member.is_at(&removed.urls));
    }

    /// Records that the machine of member `id`, which is being removed, may rejoin under a new ID.
    fn allow_rejoin(&mut self, id: MemberId) {
        let Some(member) = self.get(id).cloned() else { return };
        let directory_id = self.logged.get(&id).map(|process| process.directory_id);
        self.replaced.push(ReplacedMember { member, directory_id });
        let surplus = self.replaced.len().saturating_sub(REPLACED_MAX);
        self.replaced.drain(..surplus);
    }

    fn remove(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.learner_reasons.remove(&id);
        self.processes.remove(&id);
        self.logged.remove(&id);
        self.removed.insert(id);
        // The member may have been the last with an old version.
        self.raise_command_format();
    }

    fn apply_join(&mut self, request: &JoinRequest) {
        let id = request.id;
        self.members.insert(id, Member { id, urls: request.urls.clone() });

        let mut settings = MemberSettings::new();
        if request.stays_learner {
            self.learner_reasons.insert(id, LearnerReason::AwaitsOperator);
        } else if let Some(old) = request.replaces
            && self.counts_as_voter(old)
        {
            self.learner_reasons.insert(id, LearnerReason::ReplacesVoter);
            // Losing a disk must not change the cluster's settings. So the old voter's values stay
            // in effect while its replacement catches up.
            settings = self.logged.get(&old).map(|process| process.profile.settings.clone()).unwrap_or_default();
        }
        if let Some(JoinerDirectory { directory_id, command_format }) = request.directory {
            // The member's first boot replaces this partial profile.
            let profile = Profile { command_format, settings, ..Profile::default() };
            self.learn(id, Process { directory_id, boot: 0, profile });
        }
    }

    /// Whether this node may vote and campaign. See [`VoteGuard::may_vote`].
    pub fn may_vote(&self) -> bool {
        self.vote_guard.may_vote(&self.voters, self.cluster_id.is_some())
    }

    /// Whether `peer` may be left over from an older cluster, so its messages must be ignored.
    ///
    /// An initial member with an empty log would follow any leader, so it waits until the peer has
    /// accepted it.
    pub fn may_be_of_older_cluster(&self, peer: MemberId) -> bool {
        self.vote_guard.is_fresh() && self.cluster_id.is_none() && !self.vote_guard.is_accepted_by(peer)
    }

    /// Returns the held vote requests if this node may vote now.
    pub fn release_votes(&mut self) -> Vec<Message> {
        if self.may_vote() { self.vote_guard.take_votes() } else { Vec::new() }
    }

    /// Whether this node has the lowest ID of all voters.
    pub fn is_lowest(&self) -> bool {
        self.voters.first() == Some(&self.id)
    }

    /// Panics if the members differ from raft's, or a removed member has left state behind.
    pub fn check_invariants(&self, configuration: &Configuration) {
        let Configuration { voters, learners, .. } = configuration;
        assert_eq!(self.members.len(), voters.len() + learners.len(), "the number of members in {configuration:?}");
        for id in self.members.keys() {
            assert!(voters.contains(id) || learners.contains(id), "raft does not know member {id}");
            assert_eq!(self.voters.contains(id), voters.contains(id), "whether member {id} votes");
            assert!(!self.removed.contains(id), "member {id} has the ID of a removed member");
        }
        for id in self.learner_reasons.keys() {
            assert!(learners.contains(id), "member {id} waits for its promotion, but is not a learner");
        }
        for id in self.logged.keys() {
            assert!(self.members.contains_key(id), "{id} is not a member, but has state left");
        }
    }
}

#[cfg(test)]
mod tests;
