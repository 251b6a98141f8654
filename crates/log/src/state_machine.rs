//! What a service supplies: a state, and how commands change it.

use std::io::Read;
use std::pin::Pin;

use raftkv_channels::clock::Timestamp;
use raftkv_channels::{Payload, Space, WriteSnapshot};
use raftkv_cluster::LogPosition;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Why a state machine cannot decode a command or restore a snapshot.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// A replicated state. Every member applies the same commands in the same order.
///
/// This trait gives you control over the encoding and the snapshots. For types that implement
/// serde's traits, [`Replicated`](crate::Replicated) needs only one method.
///
/// All changes must be deterministic: they may depend on the state and the log, but never on a
/// system clock, randomness or local settings. Otherwise the members diverge.
pub trait StateMachine: Sized + Send + Sync + 'static {
    /// A decoded command. It may borrow from the log entry.
    type Command<'a>;

    /// The result of a command, which [`Handle::write`](crate::Handle::write) returns.
    type Output: Send + 'static;

    /// Returns the newest command format that this version can apply, starting at 1.
    ///
    /// Raise it whenever you add commands that older versions cannot apply, and implement
    /// [`format`](Self::format). During a rolling upgrade, the leader rejects the new commands
    /// until every member supports them, including members that are down.
    fn newest_format() -> u32 {
        1
    }

    /// Returns the state of a new cluster, the same on every member. The first entry to be applied
    /// is at `index + 1`.
    fn initial(index: u64) -> Self;

    /// Decodes a command.
    ///
    /// # Errors
    ///
    /// Return an error if this version cannot apply the command. The leader rejects such commands.
    /// If the command is already committed, the member stops without applying any part of that
    /// entry. Each restart stops at the same entry until you upgrade the member.
    fn decode(bytes: &[u8]) -> Result<Self::Command<'_>, Error>;

    /// Applies a committed command and returns its result.
    ///
    /// Commands that share a log entry have the same `position`. If a command can fail, make the
    /// output a `Result`. Do not panic: that would stop every member at the same entry.
    ///
    /// `now` is the cluster's time at which the leader appended the entry. A state that uses it
    /// must also implement [`last_entry_time`](Self::last_entry_time).
    fn apply(&mut self, position: LogPosition, command: Self::Command<'_>, now: Timestamp) -> Self::Output;

    /// Returns a function that writes the current state.
    ///
    /// This call blocks reads and writes, so it should be cheap. The returned function runs on
    /// another thread while the state continues to change.
    ///
    /// If the state has a checksum, the returned function should verify it, and fail with
    /// [`std::io::ErrorKind::InvalidData`] on a mismatch. To detect corruption, the member also
    /// runs the function every 30 minutes, and discards the output.
    ///
    /// The function may give up with [`std::io::ErrorKind::ConnectionAborted`], for example to free
    /// its copy of the state. The member then tries again later.
    fn snapshot(&self) -> WriteSnapshot;

    /// Restores the state from a snapshot that any member took at `index`.
    ///
    /// Read `data` to its end, because only the end proves that it is complete. This may run while
    /// the snapshot is still being received, and its result may be discarded, so avoid side
    /// effects.
    ///
    /// # Errors
    ///
    /// Return an error if the data is unreadable or invalid. The member then rejects a received
    /// snapshot, or refuses to start from its own.
    fn restore(index: u64, data: &mut dyn Read) -> Result<Self, Error>;

    /// Checks a received snapshot, before the member commits itself to it.
    ///
    /// By default, this restores a second state beside the current one, and discards it. A large
    /// state should decode the data without keeping it.
    ///
    /// # Errors
    ///
    /// Fail whenever [`restore`](Self::restore) would. A later failure stops the member.
    fn check_snapshot(index: u64, data: &mut dyn Read) -> Result<(), Error> {
        Self::restore(index, data).map(drop)
    }

    /// Returns a hash of the state. Members compare their hashes, and a member whose hash differs
    /// from a quorum's stops.
    ///
    /// This method is called after each entry, so update the hash with each change instead of
    /// computing it here. The hash must be the same after a restore from a snapshot, and in all
    /// versions. By default, members compare only their logs.
    fn state_hash(&self) -> u64 {
        0
    }

    /// Returns the approximate memory usage of the state. It is called after each entry.
    ///
    /// A member cannot join if its cap for [`QUOTA_BYTES`](raftkv_cluster::settings::QUOTA_BYTES)
    /// is lower.
    fn size_bytes(&self) -> u64 {
        0
    }

    /// Returns the size of the history that the state keeps, if any. It is called after each entry.
    ///
    /// A voter does not restart with a lower cap for
    /// [`HISTORY_BYTES`](raftkv_cluster::settings::HISTORY_BYTES), unless its operator accepts
    /// that.
    #[doc(hidden)]
    fn history_bytes(&self) -> u64 {
        0
    }

    /// Returns whether a machine needs permission to join: a member's certificate, or an entry in
    /// the member list. By default, every machine that reaches the peer port may join.
    #[doc(hidden)]
    fn restricts_joins(&self) -> bool {
        false
    }

    /// Returns the format that a command requires, or `None` if it cannot be decoded.
    ///
    /// The leader calls this for each command before appending it to the log. If your encoder only
    /// produces valid commands, read a version number instead of decoding. The leader still decodes
    /// the commands that it receives from the network.
    fn format(command: &[u8]) -> Option<u32> {
        Self::decode(command).is_ok().then(Self::newest_format)
    }

    /// Returns how a command affects the size of the state.
    ///
    /// While the disk is full, commands that may grow the state are rejected, and the others use
    /// the remaining log space. By default, a full disk rejects all commands.
    fn space(_command: &[u8]) -> Space {
        Space::Takes
    }

    /// Returns a copy of the state if applying these commands takes more than a few milliseconds.
    ///
    /// Their entry is then applied to the copy on another thread, while clients read the current
    /// state. By default, all requests wait for a slow write.
    fn copy_for(&self, _entry: &Entry<'_>, _commands: &[Self::Command<'_>]) -> Option<Self> {
        None
    }

    /// Runs before the commands of each entry, for example to prefetch their keys. It also runs for
    /// entries without commands.
    fn before_entry(&mut self, _entry: &Entry<'_>, _commands: &[Self::Command<'_>]) {}

    /// Runs after the commands of each entry, before readers see their effects.
    fn after_entry(&mut self) {}

    /// Returns the last `now` that [`apply`](Self::apply) has received. Keep it in your snapshots.
    ///
    /// The cluster's time continues from there. By default, it can run backward after a restart.
    fn last_entry_time(&self) -> Timestamp {
        Timestamp::default()
    }

    /// Frees this state before the member restores a snapshot from the leader, so that it never
    /// holds two states. By default, the state stays until the new one replaces it.
    ///
    /// This call blocks reads, so leave slow work to the returned future, which the member awaits.
    /// Neither a command nor [`Handle::read`](crate::Handle::read) runs on an unloaded state. Only
    /// [`Handle::read_stale`](crate::Handle::read_stale), which cannot fail, still sees it.
    fn unload(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async {})
    }

    /// Runs before this restored state replaces the `old` one. Use it to carry over what a snapshot
    /// lacks, such as channels to the service's other tasks.
    fn on_replace(&mut self, _old: &Self) {}
}

/// A committed log entry: a batch of zero or more commands.
#[derive(Debug, Clone, Copy)]
pub struct Entry<'a> {
    /// The index and the term. Entries are applied in index order, without gaps.
    pub position: LogPosition,
    pub(crate) payload: &'a Payload,
}

impl<'a> Entry<'a> {
    /// Returns when the leader appended the entry, or `None` if the entry has no commands.
    pub fn time(&self) -> Option<Timestamp> {
        self.payload.stamp().map(|stamp| stamp.time)
    }

    /// Returns whether the entry's term began with a leadership transfer, so that clients had no
    /// outage. It is false for an entry without commands.
    pub fn is_transferred(&self) -> bool {
        self.payload.stamp().is_some_and(|stamp| stamp.is_transferred)
    }

    /// Decodes all commands before the first is applied, so that no entry is partly applied.
    ///
    /// # Errors
    ///
    /// Fails if [`StateMachine::decode`] does for any command.
    #[doc(hidden)]
    pub fn decode<S: StateMachine>(&self) -> Result<Vec<S::Command<'a>>, Error> {
        let mut commands = Vec::with_capacity(self.payload.count());
        for (_, command) in self.payload.iter() {
            commands.push(S::decode(command)?);
        }
        Ok(commands)
    }

    /// Returns the hash of the log through this entry, given the `previous` hash. Members compare
    /// it to verify that they applied the same log.
    pub fn chain_hash(&self, previous: u64) -> u64 {
        let seed = xxh3_64_with_seed(self.payload.context(), previous.rotate_left(1) ^ self.position.term);
        xxh3_64_with_seed(self.payload.commands(), seed)
    }
}

/// Applies the decoded commands of an entry, and passes each result to `on_output`.
pub fn apply_entry<S: StateMachine>(
    state: &mut S,
    entry: &Entry<'_>,
    commands: Vec<S::Command<'_>>,
    mut on_output: impl FnMut(S::Output),
) {
    let previous = state.last_entry_time();
    let now = entry.time().map_or(previous, |time| previous.advance_to(time));
    state.before_entry(entry, &commands);
    for command in commands {
        on_output(state.apply(entry.position, command, now));
    }
    state.after_entry();
}

/// Restores a state and checks that it consumed all snapshot data.
pub(crate) fn restore_state<S: StateMachine>(index: u64, data: &mut dyn Read) -> Result<S, Error> {
    let state = S::restore(index, data)?;
    check_consumed(data)?;
    Ok(state)
}

/// Fails if the state machine has left snapshot data unread.
pub(crate) fn check_consumed(data: &mut dyn Read) -> Result<(), Error> {
    if data.read(&mut [0])? > 0 {
        return Err("the state machine did not read the snapshot to its end".into());
    }
    Ok(())
}

/// Takes a snapshot in memory and restores it at `index`, so that your tests can compare the result
/// with `state`.
///
/// # Errors
///
/// Fails if writing or restoring fails, or if [`StateMachine::restore`] leaves data unread.
pub fn snapshot_round_trip<S: StateMachine>(state: &S, index: u64) -> Result<S, Error> {
    let mut data = Vec::new();
    let write = state.snapshot();
    write(&mut data)?;
    restore_state(index, &mut &data[..])
}
