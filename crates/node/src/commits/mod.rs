//! Publishes committed entries to the service, and the commit index to followers.
//!
//! The *service* applies the entries in a task of its own. An entry is *published* once the node
//! has added it to the batch for the commit channel, and *applied* once the service has executed
//! it. Each iteration ends with a *flush*, which sends the batch. Reads and snapshot requests go
//! through the same channel, so they see every entry that was published before them.

mod commit_notifier;
pub mod deadlines;
pub mod hung_service;

use raft::eraftpb::{Entry, EntryType};
use raftkv_channels as channel;
use raftkv_channels::{Commit, CommitSender, Payload, ReadReply, RequestId, WriteReply};
use raftkv_cluster::{ClusterId, LogPosition};

use self::commit_notifier::CommitNotifier;
use crate::Stopped;
use crate::core::Core;
use crate::formats::notice::Notice;
use crate::membership::members::Members;
use crate::membership::peer_table::PeerTable;
use crate::timer::Tick;

/// The sending side of the commit channel.
pub struct Commits<A> {
    channel: CommitSender<A>,
    /// The commits of this iteration. [`Commits::flush`] sends them together.
    batch: Vec<Commit<A>>,
    /// Index of the last entry published to the service.
    published: u64,
    /// Index of the last entry that the service had applied at the start.
    applied_at_start: u64,
    /// Index of the last snapshot published to the service, or 0.
    last_snapshot_index: u64,
    notifier: CommitNotifier,
}

impl<A> Commits<A> {
    /// `applied` is the index of the last entry that the service has applied.
    pub fn new(channel: CommitSender<A>, applied: u64) -> Self {
        let notifier = CommitNotifier::default();
        Commits {
            channel,
            batch: Vec::new(),
            published: applied,
            applied_at_start: applied,
            last_snapshot_index: 0,
            notifier,
        }
    }

    /// Returns the index of the last published entry, which may still be in the batch.
    pub fn published(&self) -> u64 {
        self.published
    }

    /// Returns the index of the last entry that the service has applied.
    pub fn applied(&self) -> u64 {
        self.channel.applied().max(self.applied_at_start)
    }

    /// Whether the service has yet to finish loading a published snapshot.
    pub fn is_loading(&self) -> bool {
        self.applied() < self.last_snapshot_index
    }

    /// Records that a follower's client is waiting for `index` to commit, so that the followers are
    /// notified without delay.
    pub fn mark_awaited(&mut self, index: u64) {
        self.notifier.mark_awaited(index);
    }

    /// Waits until a postponed notification of the followers may be due.
    pub async fn notification_due(&mut self) {
        self.notifier.due().await;
    }

    /// Sends the commit index to the followers if it cannot wait for the next batch.
    pub fn notify_followers(&mut self, core: &mut Core, peers: &PeerTable, now: Tick) {
        let unsent = core.unsent_commits();
        if !unsent.is_empty() && peers.any_has_watchers(now) {
            self.notifier.mark_awaited(unsent.start);
        }
        if self.notifier.is_due(unsent) {
            core.send_commit();
        }
    }

    /// Adds a committed entry. `reply_to` finds the client that waits for a write.
    pub fn add(
        &mut self,
        entry: Entry,
        members: &mut Members,
        reply_to: impl FnMut(RequestId) -> Option<WriteReply<A>>,
    ) -> Result<(), Stopped> {
        self.published = entry.index;
        self.batch.push(commit(entry, members, reply_to)?);
        Ok(())
    }

    /// Adds a received snapshot, which replaces the service's state.
    pub fn restore(&mut self, index: u64, cluster_id: Option<ClusterId>, data: Box<dyn std::io::Read + Send>) {
        self.published = index;
        self.last_snapshot_index = index;
        self.batch.push(Commit::Restore { index, cluster_id, data });
    }

    /// Tells the service that the entries published so far include the change that added this
    /// member. They therefore include every write from before the member joined.
    pub fn note_joined(&mut self) {
        self.batch.push(Commit::Joined);
    }

    /// Releases reads once all previously published entries are applied. Usually those entries are
    /// already applied, and the reads are released immediately.
    pub fn release_reads(&mut self, replies: Vec<ReadReply>) {
        if self.batch.is_empty() && self.applied() == self.published {
            for reply in replies {
                channel::respond(reply, Ok(()));
            }
        } else if !replies.is_empty() {
            self.batch.push(Commit::Barrier { replies });
        }
    }

    /// Requests a snapshot of the service's state at this log position.
    pub fn request_snapshot(&mut self, reply: tokio::sync::oneshot::Sender<channel::WriteSnapshot>) {
        self.batch.push(Commit::Snapshot { reply });
    }

    /// Sends the commits of this iteration to the service. Returns false if the batch was empty.
    pub fn flush(&mut self) -> Result<bool, Stopped> {
        if self.batch.is_empty() {
            return Ok(false);
        }
        self.channel.publish(std::mem::take(&mut self.batch))?;
        Ok(true)
    }

    /// Bytes of commands that the service has not applied yet.
    pub fn backlog_bytes(&self) -> usize {
        self.channel.backlog_bytes()
    }

    /// Panics unless applied <= published <= committed, and everything published was sent.
    pub fn check_invariants(&self, core: &Core) {
        let applied = self.applied();
        let published = self.published;
        let committed = core.status().commit;
        assert!(applied <= published, "entry {applied} is applied, but only {published} is published");
        assert!(published <= committed, "entry {published} is published, but only {committed} is committed");
        assert_eq!(self.batch.len(), 0, "commits were left in the batch");
        // A snapshot can start at any time, and needs the term and the log hash of that entry.
        if !core.is_restoring() {
            assert!(core.log_hash(published).is_some(), "the last published entry, {published}, is not in memory");
        }
    }
}

/// Converts a committed entry for the service. A *notice*, an entry that the leader writes without
/// a client request, is applied to `members`.
///
/// Fails on an unknown entry. Skipping the entry would make this member diverge from members that
/// run a newer version.
pub fn commit<A>(
    entry: Entry,
    members: &mut Members,
    mut reply_to: impl FnMut(RequestId) -> Option<WriteReply<A>>,
) -> Result<Commit<A>, Stopped> {
    let Entry { index, term, .. } = entry;
    let position = LogPosition { index, term };
    match entry.get_entry_type() {
        EntryType::EntryNormal => {}
        // The core applies membership changes.
        EntryType::EntryConfChangeV2 => return Ok(Commit::Skip { position }),
        EntryType::EntryConfChange => return Err(Stopped::NewerEntry { index }),
    }

    // Only writes have a context. Any other entry is a notice, or the empty entry of a new leader.
    if entry.context.is_empty() {
        match Notice::read(&entry).map_err(|_| Stopped::NewerEntry { index })? {
            Some(Notice::Bootstrap { id, command_format }) => {
                let is_first = members.learn_cluster_id(id, command_format);
                if is_first {
                    return Ok(Commit::Identify { position, cluster_id: id });
                }
            }
            Some(Notice::Member { id, process }) => members.learn(id, process),
            Some(Notice::DiskCheck) | None => {}
        }
        return Ok(Commit::Skip { position });
    }

    let payload = Payload::read(entry.context, entry.data).ok_or(Stopped::NewerEntry { index })?;
    let replies = payload.iter().map(|(request, _)| reply_to(request)).collect();
    Ok(Commit::Apply { position, payload, replies })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use raftkv_channels::Applied;
    use raftkv_cluster::{Member, MemberId, PeerUrl, Process};
    use raftkv_wal::snapshot::Meta;
    use tokio::sync::oneshot;

    use super::*;
    use crate::membership::members::DirectoryCheck;

    fn members() -> Members {
        let member = |id| Member { id, urls: vec![PeerUrl::parse("http://a:1").unwrap()] };
        Members::new(MemberId(1), &Meta::bootstrap(&[member(MemberId(1)), member(MemberId(2))]), BTreeMap::new(), false)
    }

    fn writes(count: u64, bytes: usize) -> Entry {
        let write = |counter| (RequestId { node: MemberId(1), boot: 1, counter }, Bytes::from(vec![7; bytes]));
        let (context, data) =
            Payload::pack(Default::default(), &(1..=count).map(write).collect::<Vec<_>>()).remove(0).into_entry();
        Entry { index: 2, term: 3, context, data, ..Entry::default() }
    }

    #[test]
    fn writes_of_an_entry_keep_their_own_clients() {
        let mut clients = BTreeMap::new();
        let reply_to = |request: RequestId| {
            let (reply, response) = oneshot::channel();
            clients.insert(request.counter, response);
            (request.counter != 2).then_some(reply)
        };
        let commit: Commit<u64> = commit(writes(3, 1), &mut members(), reply_to).unwrap();
        let Commit::Apply { position: LogPosition { index: 2, term: 3 }, payload, replies } = commit else {
            panic!("{commit:?}")
        };
        for ((request, _), reply) in payload.iter().zip(replies) {
            let applied = Applied { position: LogPosition { index: 2, term: 3 }, output: request.counter };
            reply.into_iter().for_each(|reply| channel::respond(reply, Ok(applied.clone())));
            let received = clients.get_mut(&request.counter).unwrap().try_recv().ok();
            assert_eq!(received, (request.counter != 2).then_some(Ok(applied)));
        }
    }

    #[test]
    fn committed_notice_is_learned() {
        let mut members = members();
        let mut commit = |notice: &str| {
            let entry = Entry { index: 2, term: 1, data: notice.to_owned().into(), ..Entry::default() };
            commit::<()>(entry, &mut members, |_| None)
        };
        assert!(matches!(commit(""), Ok(Commit::Skip { position: LogPosition { index: 2, term: 1 } })));
        assert!(matches!(
            commit(r#"{"bootstrap":{"id":5,"command_format":1}}"#),
            Ok(Commit::Identify { position: LogPosition { index: 2, .. }, .. })
        ));
        assert!(
            matches!(commit(r#"{"bootstrap":{"id":6,"command_format":1}}"#), Ok(Commit::Skip { .. })),
            "the first counts"
        );
        assert!(matches!(commit(r#""probe""#), Ok(Commit::Skip { .. })));
        assert!(matches!(
            commit(r#"{"member":{"id":2,"process":{"directory_id":77,"boot":3,"name":"b"}}}"#),
            Ok(Commit::Skip { .. })
        ));
        assert!(matches!(commit(r#""of a later version""#), Err(Stopped::NewerEntry { index: 2 })));
        assert_eq!((members.cluster_id(), members.profile(MemberId(2)).name), (ClusterId::new(5), "b".to_owned()));
        assert_eq!(
            members.check_process(MemberId(2), Process { directory_id: 77, ..Process::default() }),
            DirectoryCheck::Known
        );
    }

    /// The service receives commits in log order, and the backlog counts their commands.
    #[tokio::test]
    async fn backlog_is_empty_after_everything_is_applied() {
        let (sender, mut receiver) = channel::commit_channel::<()>();
        let mut commits = Commits::new(sender, 1);
        let mut members = members();
        assert!(!commits.flush().unwrap());
        commits.add(writes(2, 50), &mut members, |_| None).unwrap();
        commits.release_reads(vec![]);
        commits.release_reads(vec![oneshot::channel().0]);
        commits.restore(9, None, Box::new(std::io::empty()));
        assert_eq!((commits.published(), commits.backlog_bytes()), (9, 0));
        assert!(commits.flush().unwrap() && !commits.flush().unwrap());
        assert_eq!(commits.backlog_bytes(), 100);
        let mut batch = Vec::new();
        assert!(receiver.receive(&mut batch).await);
        let kinds: Vec<String> = batch.drain(..).map(|commit| format!("{commit:?}")).collect();
        assert!(kinds[0].starts_with("Apply(2") && kinds[1..] == ["Barrier(1 reads)", "Restore(9)"], "{kinds:?}");
        commits.channel.publish(Vec::new()).unwrap();
        assert!(receiver.receive(&mut batch).await);
        assert_eq!(commits.backlog_bytes(), 0);
    }

    fn read_is_immediate(commits: &mut Commits<()>) -> bool {
        let (reply, mut response) = oneshot::channel();
        commits.release_reads(vec![reply]);
        commits.flush().unwrap();
        response.try_recv().is_ok()
    }

    #[tokio::test]
    async fn read_waits_only_for_unapplied_commits() {
        let (sender, mut receiver) = channel::commit_channel();
        let mut commits = Commits::new(sender, 1);
        assert!(read_is_immediate(&mut commits));
        commits.restore(5, None, Box::new(std::io::empty()));
        assert!(!read_is_immediate(&mut commits), "the snapshot is still in the batch");
        receiver.receive(&mut Vec::new()).await;
        assert!(!read_is_immediate(&mut commits), "the snapshot is being installed");
        receiver.receive(&mut Vec::new()).await;
        assert!(read_is_immediate(&mut commits));
    }
}
