//! What a cache believes that the store holds.

use crate::history::revisions::{State, View};

#[derive(Default)]
pub struct LocalCopy {
    pub keys: State,
    /// The last revision that the copy has completely, or 0 if it has none.
    pub revision: u64,
    /// Where an HTTP watch resumes.
    pub last_event_id: Option<String>,
    /// The keys at each revision that the copy has reached.
    pub views: Vec<View>,
}

impl LocalCopy {
    /// Discards the keys and the position.
    pub fn reset(&mut self) {
        self.keys.clear();
        self.revision = 0;
        self.last_event_id = None;
    }

    /// Records that the copy has all changes up to `revision`. It may have later ones already,
    /// because a watch that resumes at a lagging member reports the progress of that member.
    pub fn complete(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
        self.views.push(View::new(self.revision, &self.keys));
    }
}
