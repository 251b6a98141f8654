//! The members of the cluster, their data directories, and whether this node may vote.
//!
//! A member whose data directory was wiped has forgotten its votes, so it must not vote again under
//! its old ID. Each data directory has a random number, its nonce. The first nonce seen with an ID
//! is the only one that is ever accepted. The ID of a removed member is never used again.
//!
//! For example, member 3 voted for member 1, and then lost its disk. If it started again with an empty
//! directory, it could vote for member 2 in the same term, and there would be two leaders. But its new
//! directory has another nonce, and members 1 and 2 remember the old one. They refuse it.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use raft::eraftpb::{ConfState, Message};
use tracing::warn;

use crate::channel::{Change, Conflict, Directory};
use crate::cluster::{ClusterId, Introduction, Member, PeerUrl, Process, Profile};
use crate::wal::snapshot::Meta;

/// The membership as this node knows it.
#[derive(Debug)]
pub struct Members {
    id: u64,
    /// The first one in the log counts.
    cluster_id: Option<ClusterId>,
    initial_members: Vec<Member>,
    members: BTreeMap<u64, Member>,
    /// The URLs of this member, until the log lists it.
    unlisted_urls: Option<Vec<PeerUrl>>,
    /// Members that an operator has moved, at their new URLs. The log still lists the old ones.
    moved: BTreeMap<u64, Member>,
    voters: BTreeSet<u64>,
    /// Learners that wait until an operator promotes them.
    held: BTreeSet<u64>,
    removed: BTreeSet<u64>,
    /// What this node knows of each member's process: from a handshake, or else from a log. The first
    /// nonce counts.
    processes: BTreeMap<u64, Process>,
    /// What the replicated log says of them.
    logged: BTreeMap<u64, Process>,
    /// The nonces from handshakes that this node has not written to its disk yet.
    unwritten_directory_ids: BTreeMap<u64, u64>,
    /// The newest format of the commands in the log.
    command_format: u32,
    /// The nonce with which each member was last refused.
    refused: BTreeMap<u64, u64>,
    /// Whether this data directory has never taken part. The directory may be new, or a wiped one:
    /// only the other members can tell.
    fresh: bool,
    /// Peers that this node listens to, although its log does not list them yet.
    strangers: BTreeSet<u64>,
    /// Peers that accepted a handshake of this process.
    accepted_by: BTreeSet<u64>,
    /// Peers that know this member by another data directory.
    rejected_by: BTreeSet<u64>,
    /// Peers that knew no leader when they accepted the last handshake.
    leaderless: BTreeSet<u64>,
    /// Peers that receive messages from this node.
    attached: BTreeSet<u64>,
    /// The newest vote request of each candidate, kept until this node may vote.
    held_votes: BTreeMap<u64, Message>,
}

/// The result of comparing a peer's nonce with the known one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectoryCheck {
    /// It is the known nonce of this member.
    Known,
    /// No nonce was known for this member. This one must be durable before its messages count.
    New,
    /// The member is known with another data directory.
    Other,
    /// The member was removed.
    Removed,
    /// The ID belongs to no member that this node knows.
    NotAMember,
}

impl Members {
    /// Returns the membership of a snapshot. `directory_ids` are those that this node has on record.
    pub fn new(id: u64, meta: &Meta, directory_ids: BTreeMap<u64, u64>, fresh: bool) -> Self {
        let process = |directory_id| Process { directory_id, ..Process::default() };
        let mut members = Members {
            id,
            cluster_id: None,
            initial_members: meta.initial_members.clone(),
            members: BTreeMap::new(),
            unlisted_urls: None,
            moved: BTreeMap::new(),
            voters: BTreeSet::new(),
            held: BTreeSet::new(),
            removed: BTreeSet::new(),
            processes: directory_ids.into_iter().map(|(id, directory_id)| (id, process(directory_id))).collect(),
            logged: BTreeMap::new(),
            unwritten_directory_ids: BTreeMap::new(),
            command_format: 0,
            refused: BTreeMap::new(),
            fresh,
            strangers: BTreeSet::new(),
            accepted_by: BTreeSet::new(),
            rejected_by: BTreeSet::new(),
            leaderless: BTreeSet::new(),
            attached: BTreeSet::new(),
            held_votes: BTreeMap::new(),
        };
        members.restore(meta);
        members
    }

    /// Replaces the membership by that of a snapshot.
    pub fn restore(&mut self, meta: &Meta) {
        self.cluster_id = self.cluster_id.or(meta.cluster_id);
        let before =
            mem::replace(&mut self.members, meta.members.iter().map(|member| (member.id, member.clone())).collect());
        self.moved.retain(|id, _| before.get(id) == self.members.get(id));
        self.find_self();
        self.voters = meta.voters.iter().copied().collect();
        (self.held, self.removed) = (meta.held.clone(), meta.removed.clone());
        self.command_format = meta.command_format;
        self.logged = meta.processes.clone();
        for (id, process) in &self.logged {
            self.processes.entry(*id).or_insert_with(|| process.clone());
        }
    }

    /// Sets what this node says about itself.
    pub fn set_own(&mut self, process: Process) {
        self.processes.insert(self.id, process);
    }

    /// Returns the description of a snapshot at this index and term.
    pub fn meta(&self, index: u64, term: u64, conf_state: &ConfState) -> Meta {
        Meta {
            index,
            term,
            cluster_id: self.cluster_id,
            voters: conf_state.voters.clone(),
            voters_outgoing: conf_state.voters_outgoing.clone(),
            learners: conf_state.learners.clone(),
            learners_next: conf_state.learners_next.clone(),
            auto_leave: conf_state.auto_leave,
            members: self.list(),
            initial_members: self.initial_members.clone(),
            processes: self.logged.clone(),
            command_format: self.command_format,
            held: self.held.clone(),
            removed: self.removed.clone(),
        }
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Records an identity of the store from the log, and the format with which its commands begin.
    /// Returns whether it is the first one, which counts.
    pub fn learn_cluster_id(&mut self, cluster_id: ClusterId, command_format: u32) -> bool {
        // A joining member knows the store before it has the log.
        if self.command_format == 0 {
            self.command_format = command_format;
        }
        let is_first = self.cluster_id.is_none();
        self.cluster_id.get_or_insert(cluster_id);
        is_first
    }

    pub fn own_id(&self) -> u64 {
        self.id
    }

    pub fn get(&self, id: u64) -> Option<&Member> {
        self.members.get(&id)
    }

    /// Returns the lowest ID that no member has ever had.
    pub fn unused_id(&self) -> u64 {
        let is_used = |id: &u64| self.members.contains_key(id) || self.removed.contains(id);
        (1..).find(|id| !is_used(id)).expect("there are few members")
    }

    /// Returns the member that the log knows with this data directory.
    pub fn id_of_directory(&self, directory_id: u64) -> Option<u64> {
        self.logged.iter().find(|(_, process)| process.directory_id == directory_id).map(|(id, _)| *id)
    }

    /// Whether the data directory of this member is known.
    pub fn has_started(&self, id: u64) -> bool {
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
        self.members.values().map(|member| self.moved.get(&member.id).unwrap_or(member)).cloned().collect()
    }

    /// Notes that the members at the `old` URLs have moved to those in `new`. This holds until the log
    /// changes their URLs. The error is a member that `new` lacks.
    ///
    /// It has no effect once the log lists this member at its new URL. Others may use the old ones
    /// since.
    pub fn relocate(&mut self, old: &[PeerUrl], new: &[Member]) -> Result<(), u64> {
        let is_old = |member: &&Member| member.urls.iter().any(|url| old.contains(url));
        if !self.members.get(&self.id).is_some_and(|own| is_old(&own)) {
            return Ok(());
        }
        for member in self.members.values().filter(is_old) {
            let moved = new.iter().find(|moved| moved.id == member.id).ok_or(member.id)?;
            if moved != member {
                self.moved.insert(member.id, moved.clone());
            }
        }
        Ok(())
    }

    /// Notes the URLs at which this member says it is reached, until the log changes them. Fails if
    /// the others could not use them.
    pub fn relocate_self(&mut self, urls: &[PeerUrl]) -> Result<(), Conflict> {
        if !self.members.contains_key(&self.id) {
            // Its log has only the founders yet. One of them may have been replaced by this member.
            self.unlisted_urls = Some(urls.to_vec());
            return Ok(());
        }
        let own = Member { id: self.id, urls: urls.to_vec() };
        self.check_address(&own)?;
        if self.members.get(&self.id) != Some(&own) {
            self.moved.insert(self.id, own);
        }
        Ok(())
    }

    /// Compares the URLs that the log gives this member with its own ones, when it finds itself there.
    fn find_self(&mut self) {
        if self.members.contains_key(&self.id)
            && let Some(urls) = self.unlisted_urls.take()
            && let Err(conflict) = self.relocate_self(&urls)
        {
            warn!("this member keeps the URLs that the log has: {conflict}");
        }
    }

    /// Returns the members that have moved and that the log still lists at their old URLs.
    pub fn moved(&self) -> impl Iterator<Item = &Member> {
        self.moved.values()
    }

    /// Whether this learner waits until an operator promotes it.
    pub fn is_held(&self, id: u64) -> bool {
        self.held.contains(&id)
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.removed.iter().copied()
    }

    /// Returns what a joining member must know about the cluster.
    ///
    /// The member must have been added with one of its URLs, and its version must be able to apply the
    /// commands in the log.
    ///
    /// The error is the reason for a refusal, or `None` if the member was removed.
    pub fn introduce(
        &self,
        bootstrap_hash: u64,
        join_request: &Member,
        format: u32,
    ) -> Result<Introduction, Option<String>> {
        if self.removed.contains(&join_request.id) {
            return Err(None);
        }
        match self.members.get(&join_request.id) {
            Some(_) if format < self.command_format => Err(Some(format!(
                "member {} runs a version that is too old for the cluster: its newest command format is {format}, and the \
                 log has {}; upgrade it",
                join_request.id, self.command_format
            ))),
            Some(known) if known.urls.iter().any(|url| join_request.urls.contains(url)) => Ok(Introduction {
                bootstrap_hash,
                cluster_id: self.cluster_id,
                initial_members: self.initial_members.clone(),
                members: self.addresses(),
            }),
            Some(known) => {
                let urls: Vec<String> = known.urls.iter().map(ToString::to_string).collect();
                Err(Some(format!("member {} was added with {}", join_request.id, urls.join(" and "))))
            }
            None => Err(Some(format!("member {} was not added here", join_request.id))),
        }
    }

    /// Compares the nonce in a peer's handshake with the known one, and notes what the peer says about
    /// itself.
    ///
    /// If no nonce is known, this one is from now on.
    pub fn check_process(&mut self, peer: u64, process: Process) -> DirectoryCheck {
        if self.removed.contains(&peer) {
            return DirectoryCheck::Removed;
        }
        if peer == self.id || !self.members.contains_key(&peer) {
            return DirectoryCheck::NotAMember;
        }
        match self.processes.get_mut(&peer) {
            Some(known) if known.directory_id == process.directory_id => {
                // An earlier process may speak late.
                if known.boot < process.boot {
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
        }
    }

    /// Returns the new nonces that this node must write to its disk now, with their members.
    ///
    /// The nonce of a peer that may belong to an older cluster waits in memory. On disk, it would
    /// lock out the new member with the same ID for ever.
    pub fn take_directory_ids_to_write(&mut self) -> Vec<(u64, u64)> {
        let mut unwritten = mem::take(&mut self.unwritten_directory_ids);
        let due = unwritten.extract_if(.., |peer, _| !self.may_be_of_older_cluster(*peer)).collect();
        self.unwritten_directory_ids = unwritten;
        due
    }

    /// Forgets the data directories of the peers that have refused this founder. Call it once the
    /// founder has a store, which shows that those peers were left over.
    pub fn forget_older_cluster(&mut self) {
        for (peer, _) in self.unwritten_directory_ids.extract_if(.., |peer, _| self.rejected_by.contains(peer)) {
            match self.logged.get(&peer) {
                Some(logged) => self.processes.insert(peer, logged.clone()),
                None => self.processes.remove(&peer),
            };
        }
    }

    /// Notes that a peer connects that the log does not list yet.
    pub fn note_stranger(&mut self, peer: u64) {
        self.strangers.insert(peer);
    }

    /// Returns the strangers that the log lists by now. They have to introduce themselves again,
    /// because their data directories and names are not on record.
    pub fn take_known_strangers(&mut self) -> Vec<u64> {
        self.strangers.extract_if(.., |id| self.members.contains_key(id)).collect()
    }

    /// Records a refused nonce. Returns whether the last refusal of this peer was for another one.
    pub fn is_new_refusal(&mut self, peer: u64, directory_id: u64) -> bool {
        self.refused.insert(peer, directory_id) != Some(directory_id)
    }

    /// Records what the log says about a member. What it said at an earlier start does not count, nor
    /// another data directory.
    pub fn learn(&mut self, id: u64, process: Process) {
        let replaces = |logged: &Process| logged.directory_id == process.directory_id && logged.boot <= process.boot;
        if self.members.contains_key(&id) && self.logged.get(&id).is_none_or(replaces) {
            self.processes.entry(id).or_insert_with(|| process.clone());
            self.logged.insert(id, process);
            self.raise_command_format();
        }
    }

    /// Returns a member that says something else about itself than the log does.
    ///
    /// For example, member 2 was started again with another name. It tells all members, and the
    /// leader writes the name into the log. A later leader may still remember the old name from an
    /// earlier start of member 2. It leaves the log as it is, because the log knows of a later one.
    pub fn news(&self) -> Option<(u64, &Process)> {
        let is_news = |(id, process): &(&u64, &Process)| {
            let differs = |logged: &Process| {
                logged.boot < process.boot
                    && logged.profile != process.profile
                    && logged.directory_id == process.directory_id
            };
            self.members.contains_key(id) && self.logged.get(id).is_none_or(differs)
        };
        self.processes.iter().find(is_news).map(|(id, process)| (*id, process))
    }

    /// Returns what the log says about a member.
    pub fn profile(&self, id: u64) -> Profile {
        self.logged.get(&id).map(|process| process.profile.clone()).unwrap_or_default()
    }

    /// Returns the newest format that commands may have. Every member can apply them.
    pub fn command_format(&self) -> u32 {
        self.command_format
    }

    /// Returns the first member that is not known to apply commands of a format.
    pub fn too_old_for(&self, format: u32) -> Option<u64> {
        let is_too_old = |id: &&u64| self.logged.get(id).is_none_or(|known| known.profile.command_format < format);
        self.members.keys().find(is_too_old).copied()
    }

    /// Takes the newest format of commands into use that every member can apply. From then on, the
    /// log may contain such commands, so there is no way back.
    fn raise_command_format(&mut self) {
        let format = |id| self.logged.get(id).map_or(0, |process| process.profile.command_format);
        let common = self.members.keys().map(format).min().unwrap_or(0);
        self.command_format = self.command_format.max(common);
    }

    /// Applies a committed change that raft has applied too.
    pub fn apply(&mut self, change: &Change, conf_state: &ConfState) {
        match change {
            Change::Add(member) => {
                self.members.insert(member.id, member.clone());
                self.moved.remove(&member.id);
                self.find_self();
            }
            Change::Join(join_request) => {
                let id = join_request.id;
                self.members.insert(id, Member { id, urls: join_request.urls.clone() });
                if join_request.stays_learner {
                    self.held.insert(id);
                }
                self.find_self();
                if let Some(Directory { directory_id, command_format }) = join_request.directory {
                    // Its first start says more, and counts from then on.
                    let profile = Profile { command_format, ..Profile::default() };
                    self.learn(id, Process { directory_id, boot: 0, profile });
                }
            }
            Change::Remove(id) => {
                self.held.remove(id);
                self.members.remove(id);
                self.moved.remove(id);
                self.removed.insert(*id);
                self.processes.remove(id);
                self.logged.remove(id);
                self.raise_command_format();
            }
            Change::Promote(id) => {
                self.held.remove(id);
            }
            Change::Lead(_) => {}
        }
        self.voters = conf_state.voters.iter().copied().collect();
    }

    /// Notes that `peer` accepted a handshake of this node, and which leader it knew (0 for none).
    pub fn accepted(&mut self, peer: u64, leader: u64) {
        self.accepted_by.insert(peer);
        self.rejected_by.remove(&peer);
        if leader == 0 {
            self.leaderless.insert(peer);
        } else {
            self.leaderless.remove(&peer);
        }
    }

    /// Notes that `peer` receives messages from this node.
    pub fn attached(&mut self, peer: u64) {
        self.attached.insert(peer);
    }

    /// Notes that the connection to `peer` broke.
    pub fn unreachable(&mut self, peer: u64) {
        self.attached.remove(&peer);
        self.leaderless.remove(&peer);
    }

    /// Whether this data directory has never taken part, as far as this node knows.
    pub fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Notes that `peer` knows this member by another data directory. Returns whether it is news.
    pub fn refused(&mut self, peer: u64) -> bool {
        self.held_votes.remove(&peer);
        self.rejected_by.insert(peer)
    }

    /// Whether this node may vote, and stand for election.
    ///
    /// A fresh node may vote after a quorum has accepted its handshake. This is not certain: all
    /// members that know an older directory may be down.
    ///
    /// If a peer knows an older directory, either this one was wiped, or that peer is left over from an
    /// older cluster. Then the node waits until it is started again, or until the others have founded a
    /// store. The end of that peer proves nothing, because its machine may restart.
    pub fn may_vote(&self) -> bool {
        let has_accepted = |id: &&u64| **id == self.id || self.accepted_by.contains(id);
        let is_accepted = || self.voters.iter().filter(has_accepted).count() > self.voters.len() / 2;
        !self.fresh || (self.rejected_by.is_empty() || self.cluster_id.is_some()) && is_accepted()
    }

    /// Whether `peer` may be left over from an older cluster, so that this node must not listen to it.
    ///
    /// A founder without a log would believe any leader. So it waits until the peer has accepted it.
    pub fn may_be_of_older_cluster(&self, peer: u64) -> bool {
        self.fresh && self.cluster_id.is_none() && !self.accepted_by.contains(&peer)
    }

    /// Keeps a vote request until this node may vote.
    pub fn hold_vote(&mut self, request: Message) {
        self.held_votes.insert(request.from, request);
    }

    /// Returns the vote requests that were kept, if this node may vote now.
    pub fn release_votes(&mut self) -> Vec<Message> {
        if !self.may_vote() {
            return Vec::new();
        }
        mem::take(&mut self.held_votes).into_values().collect()
    }

    /// Returns the voter that should call an election at once: the connected one with the lowest
    /// ID.
    ///
    /// Returns `None` if fewer than a quorum are connected and without a leader.
    pub fn first_candidate(&self) -> Option<u64> {
        let is_connected = |id: &u64| *id == self.id || (self.attached.contains(id) && self.leaderless.contains(id));
        let connected: Vec<u64> = self.voters.iter().copied().filter(is_connected).collect();
        (connected.len() > self.voters.len() / 2).then(|| connected[0])
    }

    /// Whether this node has the lowest ID of all voters.
    pub fn is_lowest(&self) -> bool {
        self.voters.first() == Some(&self.id)
    }
}

#[cfg(test)]
mod tests;
