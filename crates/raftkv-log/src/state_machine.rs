//! What a service supplies: a state, and how commands change it.

use std::io::Read;

use crate::channel::{Space, WriteSnapshot, Writes};

/// Why a state machine cannot continue. Its member stops.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A replicated state. Every member applies the same commands in the same order.
///
/// `apply` must be deterministic: the result may depend on the state and the command only, never on
/// a clock, on chance or on local settings. Otherwise the members drift apart.
pub trait StateMachine: Sized + Send + Sync + 'static {
    /// What the client that sent a command gets back.
    type Output: Send + 'static;

    /// Returns the state of a new cluster, the same on every member. Its first entry follows
    /// `index`.
    fn initial(index: u64) -> Self;

    /// The newest format of commands that this version can apply, from 1 on.
    ///
    /// Raise it with each version that adds commands which older ones cannot apply. During an
    /// upgrade, members of both versions run. The leader then refuses the new commands until every
    /// member can apply them, also one that is down.
    const FORMAT: u32 = 1;

    /// Returns the format of a command, or `None` if this version cannot apply it.
    ///
    /// The leader checks each command with it, before the command enters the log. A command in the log
    /// that a member cannot apply stops this member.
    fn format(command: &[u8]) -> Option<u32>;

    /// Tells what a command does to the space that the state takes.
    ///
    /// While the disk is full, commands that may take more are refused. The others use the rest of
    /// the log. Without this method, nothing can make room except a larger disk.
    fn space(_command: &[u8]) -> Space {
        Space::Takes
    }

    /// Returns a copy of the state if it takes longer than a few milliseconds to apply this entry.
    ///
    /// The copy is then changed on another thread, while clients read the present state. Without this
    /// method, all requests wait for a long write.
    fn copy_for(&self, _entry: &Entry<'_>) -> Option<Self> {
        None
    }

    /// Applies the commands of an entry in order, and passes the answer to each to `answer`. An entry
    /// may have no commands.
    ///
    /// The member stops if an answer is missing, because the next one would reach the wrong client.
    ///
    /// Return an error if the entry cannot be applied, for example because a newer version wrote it.
    /// Nothing of it may be applied then. The member stops before the entry, and again at each start
    /// until it can apply it. If the command itself is the reason, this happens to all members. So a
    /// command that a client got wrong is no error: refuse it in `format`, or say so in the answer.
    fn apply(&mut self, entry: &Entry<'_>, answer: impl FnMut(Self::Output)) -> Result<(), Error>;

    /// Returns a function that writes the present state. It runs on another thread while the state
    /// changes, so this call should be cheap.
    fn snapshot(&self) -> WriteSnapshot;

    /// Reads what a snapshot at `index` has written, here or on another member.
    ///
    /// Read the image to its end. Only the end shows that it is complete.
    fn restore(index: u64, image: &mut dyn Read) -> Result<Self, Error>;
}

/// A committed entry, as a state machine applies it.
#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    pub index: u64,
    pub term: u64,
    /// All writes as they are in the log, also those that are there for the second time.
    pub writes: &'a Writes,
    /// The places of writes that were applied before. There are hardly ever any.
    repeats: &'a [usize],
}

impl<'a> Entry<'a> {
    /// Returns an entry without repeated writes.
    pub fn new(index: u64, term: u64, writes: &'a Writes) -> Self {
        Entry { index, term, writes, repeats: &[] }
    }

    /// Leaves out the writes at these places.
    pub(crate) fn without(self, repeats: &'a [usize]) -> Self {
        Entry { repeats, ..self }
    }

    /// Returns the commands to apply, in order.
    pub fn commands(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let Entry { writes, repeats, .. } = *self;
        let writes = writes.iter().enumerate().filter(|(place, _)| !repeats.contains(place));
        writes.map(|(_, (_, command))| command)
    }
}
