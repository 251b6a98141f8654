//! Tells apart the backups of clusters that share an ID, as timelines do in PostgreSQL.
//!
//! A cloned or rolled back cluster has the ID of the original, but makes other changes. So each
//! file belongs to a timeline, and each timeline has one writer. The file `raftkv-ID.timelines` has
//! the [`WriterToken`] of that writer. A cluster that finds a token that it has not issued starts a
//! new timeline:
//!
//! ```text
//! timeline 00000000   a ◀── a-b ◀── b-c ◀── c-d          the original
//! timeline 5e1f09c2          ▲───── b-x      y ◀── y-z   a clone from the time of b
//! ```
//!
//! Each letter is the hash of the log up to some entry. `a` and `y` are full backups, and `a-b`
//! is the archive file with the changes from `a` to `b`.

use futures_util::TryStreamExt;
use raftkv_log::ClusterId;
use raftkv_store::moment::Time;
use serde::{Deserialize, Serialize};

use crate::{Error, FileKind, FileName, RestorePoint, Target, TimelineId};

/// A deposed leader may still write its token, so the cluster remembers this many.
const TOKENS_MAX: usize = 8;

/// A timeline remembers at most this many ancestors, which keeps the replicated backup status
/// small. To restore the files of an older ancestor, select that ancestor by its ID.
const ANCESTORS_MAX: usize = 8;

/// A larger file is not a list of timelines.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The series of backups that one cluster writes, and the timelines that it has branched from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeline {
    pub id: TimelineId,
    /// Where the cluster has left its earlier timelines, from old to new.
    pub(crate) ancestors: Vec<Head>,
}

/// The newest files of a timeline at some moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub id: TimelineId,
    pub archive_index: u64,
    pub backup_index: u64,
}

impl Head {
    /// Whether the timeline had this file at that moment.
    pub fn includes(&self, name: &FileName) -> bool {
        let index_max = if name.is_archive() { self.archive_index } else { self.backup_index };
        name.timeline == self.id && name.index <= index_max
    }
}

impl Timeline {
    /// Whether a file is part of this timeline.
    pub(crate) fn includes(&self, name: &FileName) -> bool {
        name.timeline == self.id || self.inherits(name)
    }

    /// Whether a file is from the past that this timeline shares with another.
    pub(crate) fn inherits(&self, name: &FileName) -> bool {
        self.ancestors.iter().any(|ancestor| ancestor.includes(name))
    }

    /// Returns a timeline that leaves this one at `head`.
    pub(crate) fn branch(&self, head: Head, id: TimelineId) -> Timeline {
        let mut ancestors = self.ancestors.clone();
        ancestors.push(head);
        ancestors.drain(..ancestors.len().saturating_sub(ANCESTORS_MAX));
        Timeline { id, ancestors }
    }
}

/// Identifies the cluster that writes a timeline. The leader replicates a token before it writes it
/// to the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterToken {
    number: u64,
    nonce: u32,
}

/// The last tokens that a cluster has issued, from old to new.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterTokens(Vec<WriterToken>);

impl WriterTokens {
    pub fn issue(&mut self, nonce: u32) -> WriterToken {
        let token = WriterToken { number: self.0.last().map_or(0, |last| last.number + 1), nonce };
        self.0.push(token);
        self.0.drain(..self.0.len().saturating_sub(TOKENS_MAX));
        token
    }

    /// Whether another cluster has issued a token. A token that is older than all remembered tokens
    /// counts as this cluster's own, because the local directory of a former leader may still have
    /// it.
    pub fn is_foreign(&self, token: WriterToken) -> bool {
        let is_too_old = self.0.first().is_some_and(|oldest| token.number < oldest.number);
        !is_too_old && !self.0.contains(&token)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A timeline's entry in `raftkv-ID.timelines`: who writes the timeline, and where its files begin
/// and end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineClaim {
    pub timeline: Timeline,
    pub token: WriterToken,
    /// The [sequence number](Timelines::next_sequence) of this claim.
    pub renewed: u64,
    /// The name of the oldest retained backup. Earlier files may be half deleted.
    pub oldest: Option<String>,
    /// The name of the newest file has this time or a later one, even if the clock has stepped
    /// back.
    pub newest_since: Time,
    /// The members, by which an operator recognizes the timeline.
    #[serde(default)]
    pub machines: Vec<String>,
    /// The last write before this claim. The archive files of an idle cluster may have expired.
    #[serde(default)]
    pub last_write: Option<RestorePoint>,
    /// Whether an operator has deleted the timeline. The only files left are those that other
    /// timelines have inherited, and their retention may delete them. The claim stays in case the
    /// files come back.
    #[serde(default)]
    pub is_deleted: bool,
}

impl TimelineClaim {
    pub fn oldest_backup(&self) -> Option<FileName> {
        FileName::parse(self.oldest.as_deref()?)
    }
}

/// The content of `raftkv-ID.timelines`. If two writers update it at once, one claim is lost. Its
/// writer reads the file every few seconds, and repeats the claim.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timelines {
    pub claims: Vec<TimelineClaim>,
}

impl Timelines {
    /// Reads the file. A missing or corrupt one has no claims, and the leader writes it again.
    pub async fn read(target: &Target, cluster_id: ClusterId) -> Result<Self, Error> {
        let mut json = Vec::new();
        if let Some((size_bytes, mut content)) = target.get(&path(cluster_id)).await?
            && size_bytes <= FILE_BYTES_MAX
        {
            while let Some(part) = content.try_next().await? {
                json.extend_from_slice(&part);
            }
        }
        Ok(serde_json::from_slice(&json).unwrap_or_default())
    }

    pub async fn write(&self, target: &Target, cluster_id: ClusterId) -> Result<(), Error> {
        let json = serde_json::to_vec_pretty(self).expect("timelines are serializable");
        target.replace(&path(cluster_id), json).await
    }

    pub async fn delete(target: &Target, cluster_id: ClusterId) -> Result<(), Error> {
        target.delete_path(&path(cluster_id)).await
    }

    pub fn is_deleted(&self, id: TimelineId) -> bool {
        self.get(id).is_some_and(|claim| claim.is_deleted)
    }

    pub fn get(&self, id: TimelineId) -> Option<&TimelineClaim> {
        self.claims.iter().find(|claim| claim.timeline.id == id)
    }

    /// Whether another timeline has inherited a file, and still retains it. Its cluster may be
    /// down, and need the file for a restore.
    pub fn is_inherited(&self, name: &FileName) -> bool {
        let mut descendants = self.claims.iter().filter(|claim| !claim.is_deleted && claim.timeline.inherits(name));
        descendants.any(|claim| name.kind == FileKind::Manual || name.is_retained(claim.oldest_backup()))
    }

    /// Whether another cluster has taken over a timeline from the one that has these tokens.
    pub fn is_taken(&self, id: TimelineId, tokens: &WriterTokens) -> bool {
        self.get(id).is_some_and(|claim| tokens.is_foreign(claim.token))
    }

    /// Adds a claim, in place of the previous one for its timeline.
    pub fn set(&mut self, claim: TimelineClaim) {
        self.claims.retain(|old| old.timeline.id != claim.timeline.id);
        self.claims.push(claim);
    }

    /// Returns a number above those of all claims. A writer renews its claim whenever another has
    /// a higher number, so two live writers keep noticing each other.
    pub fn next_sequence(&self) -> u64 {
        self.claims.iter().map(|claim| claim.renewed).max().unwrap_or(0).saturating_add(1)
    }
}

fn path(cluster_id: ClusterId) -> String {
    format!("raftkv-{cluster_id}.timelines")
}
