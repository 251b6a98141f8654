//! What the simulation knows about the data directory of a host, and what it has done to it.

use bytes::Bytes;
use raft::eraftpb::{EntryType, MessageType};
use raftkv_log::discovery::ClusterView;
use raftkv_transport::Packet;

#[derive(Default)]
pub struct Directory {
    /// Whether the host has had this directory since before the first bootstrap.
    pub is_initial: bool,
    pub defect: Option<Defect>,
    /// Whether a process has exited because of the defect, which it must therefore remember.
    pub is_unsafe: bool,
    /// Whether an operator has deleted what a member had set aside.
    pub is_copy_deleted: bool,
    /// The directory ID with which a member last ran.
    pub id: u64,
    /// Its latest view of the cluster with the data.
    pub view: Option<ClusterView>,
}

/// What is wrong with a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Defect {
    /// A bit has flipped, perhaps an unused one.
    Corrupt,
    /// The state of its process was changed. A snapshot may have stored the change.
    Tampered,
    RolledBack,
    /// It has committed entries that a rollback takes from the majority.
    Diverged,
    /// It was rolled back to when it was the only member.
    Outgrown,
    /// The original is in use on another host.
    Copy,
    /// The cluster knows the member by another directory ID.
    Unknown,
    Removed,
    /// Its host has started without it, and may have replaced its member.
    MemberReplaced,
    /// Its cluster was lost, and recovered on another host.
    ClusterReplaced,
    /// It bootstrapped a second cluster, because it could not detect the first.
    Stray,
    /// It is the empty mount point of a volume, and so are those of all other hosts.
    Unmounted,
    /// It was restored while the cluster still works.
    Restored,
    /// It receives entries of a kind that only a newer version knows.
    NewerEntries,
    /// It receives commands that only a newer version can decode.
    NewerCommands,
}

impl Defect {
    /// Whether the member rejoins without an operator.
    pub fn heals(self) -> bool {
        matches!(
            self,
            Defect::Corrupt | Defect::Tampered | Defect::RolledBack | Defect::Outgrown | Defect::MemberReplaced
        )
    }
}

impl Directory {
    /// Whether it is not a part of the cluster with the data. Such a directory has no clients.
    pub fn is_outside(&self) -> bool {
        matches!(
            self.defect,
            Some(
                Defect::Copy
                    | Defect::Diverged
                    | Defect::Outgrown
                    | Defect::ClusterReplaced
                    | Defect::Stray
                    | Defect::Unmounted
                    | Defect::Restored
            )
        )
    }

    /// Whether it has the same entries as the cluster with the data.
    pub fn shares_log(&self) -> bool {
        !self.is_outside() && !matches!(self.defect, Some(Defect::NewerEntries | Defect::NewerCommands))
    }

    pub fn is_voter(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.voters.contains(&view.id))
    }

    /// Makes the writes in an incoming message as unreadable as the defect requires.
    pub fn pretend_newer_version(&self, Packet { header, message }: &mut Packet) {
        // The sender's hashes are those of the original entries.
        if self.defect == Some(Defect::NewerEntries) {
            (header.hashes, header.previous_log_hash) = (None, None);
        }
        if message.get_msg_type() != MessageType::MsgAppend {
            return;
        }
        for entry in message.entries.iter_mut() {
            let has_writes = entry.get_entry_type() == EntryType::EntryNormal && !entry.context.is_empty();
            match self.defect {
                Some(Defect::NewerEntries) if has_writes => {
                    entry.context = Bytes::new();
                    entry.data = r#""of a later version""#.into();
                }
                Some(Defect::NewerCommands) if has_writes => entry.data = vec![u8::MAX; entry.data.len()].into(),
                _ => {}
            }
        }
    }
}
