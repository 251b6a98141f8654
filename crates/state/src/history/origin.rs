//! Records the [`RevisionOrigin`] of each revision: when it was written, and by which user. The
//! history API shows it, and reads at a time use it to find their revision.
//!
//! The revisions of one log entry share their time, and often their user. So a chunk of the history
//! stores an origin only where the time or the user changes.

use super::History;
use super::chunk::{Author, Chunk, RevisionOrigin};

/// Memory for a [`RevisionOrigin`] besides the name of its user.
const ORIGIN_BYTES: u64 = 32;

impl RevisionOrigin {
    pub(super) fn size_bytes(&self) -> u64 {
        match &self.author {
            Author::Client(user) => ORIGIN_BYTES + user.len() as u64,
            Author::Expiry => ORIGIN_BYTES,
        }
    }

    fn has_author(&self, author: Author<&str>) -> bool {
        match (&self.author, author) {
            (Author::Client(own), Author::Client(other)) => **own == *other,
            (Author::Expiry, Author::Expiry) => true,
            (Author::Client(_), Author::Expiry) | (Author::Expiry, Author::Client(_)) => false,
        }
    }
}

impl Chunk {
    /// Returns the origin of a revision in this chunk.
    pub(crate) fn origin(&self, revision: u64) -> &RevisionOrigin {
        &self.origins[self.origins.partition_point(|origin| origin.first <= revision) - 1]
    }

    pub(crate) fn put_origin(&mut self, origin: RevisionOrigin) {
        let earliest = self.earliest_millis.get_or_insert(origin.unix_millis);
        *earliest = origin.unix_millis.min(*earliest);
        self.origin_bytes += origin.size_bytes();
        self.origins.push(origin);
    }

    /// Returns the last revision of this chunk that was written at or before a time.
    pub(crate) fn revision_at(&self, unix_millis: u64) -> Option<u64> {
        if self.earliest_millis? > unix_millis {
            return None;
        }
        // The times are not sorted if the leader has corrected the cluster's time.
        let position = self.origins.iter().rposition(|origin| origin.unix_millis <= unix_millis)?;
        Some(self.origins.get(position + 1).map_or(self.last(), |next| next.first - 1))
    }
}

impl History {
    /// Records the origin of the newest revision. The caller must have recorded its changes.
    pub fn record_origin(&mut self, revision: u64, unix_millis: u64, author: Author<&str>) {
        let Some(newest) = &self.newest else { return };
        if newest.origins.last().is_some_and(|last| last.unix_millis == unix_millis && last.has_author(author)) {
            return;
        }
        let author = match author {
            Author::Client(user) => Author::Client(user.into()),
            Author::Expiry => Author::Expiry,
        };
        let origin = RevisionOrigin { first: revision, unix_millis, author };
        self.bytes += origin.size_bytes();
        self.last_chunk().put_origin(origin);
    }
}
