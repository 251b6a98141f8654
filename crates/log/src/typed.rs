//! A [`StateMachine`] for any state and commands that implement serde's traits.
//!
//! A command is stored as the pair `(version, command)`, and a snapshot as `(time, state)`, both in
//! MessagePack.
//!
//! MessagePack keeps the names of fields and variants. bincode cannot read serde's `tag`,
//! `untagged` and `skip_serializing_if` back, and a new variant would change the meaning of the
//! stored log. JSON rejects a tuple as a map key, and writes an infinite float as `null`. In any
//! format, a type can write what it cannot read, so each command is decoded before it is proposed,
//! and each snapshot before it is written.
//!
//! The proposer stores the version that a command requires, because an older leader could not
//! derive it from the command. That leader would ignore a new field, and old and new members would
//! then apply the command differently.
//!
//! Requests wait while the state is serialized. A clone would also take time in proportion to the
//! state's size, and would share the content of an `Arc<Mutex<_>>` with later writes.
//!
//! Members compare no hash of a typed state. Two equal `HashMap`s serialize to different bytes, so
//! such a hash would stop healthy members.

use std::io::{self, Read};
use std::ops::Deref;

use raftkv_channels::clock::Timestamp;
use raftkv_channels::{Failure, Rejection, WriteSnapshot};
use raftkv_cluster::LogPosition;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::error;

use crate::handle::Handle;
use crate::state_machine::{Error, StateMachine};

/// A state that every member holds. A new cluster starts from its [`Default`].
///
/// Run it as a [`Replica<Typed<Self>>`](crate::Replica), and change it with [`Handle::propose`].
/// The [front page](crate) has an example.
///
/// # Encoding
///
/// Commands and snapshots are MessagePack with field names, so attributes such as `flatten`, `tag`
/// and `default` work, and a map can have any key. As in JSON, `Some(None)` and `Some(())` come
/// back as `None`; use an enum for those.
///
/// Requests wait while the state is serialized for a snapshot. If yours is too large for that,
/// implement [`StateMachine`] instead.
///
/// # Changing the types
///
/// A new version of your program reads the old one's log and snapshots. During a rolling upgrade,
/// the old one also reads those of the new one.
///
/// - To add a command, raise [`VERSION`](Self::VERSION). To keep the old commands working during
///   the upgrade, implement [`required_version`](Self::required_version).
/// - To add a field, also give it a `#[serde(default)]` that equals its initial value. Old members
///   drop the field, so only commands that [require](Self::required_version) the new version may
///   give it another value.
/// - You can reorder named fields, and the variants of an enum that is not `untagged`. To rename
///   one, keep its stored name with `#[serde(rename = "old")]`.
/// - Do not remove a field or a command, or change its type, its initial value or its effect. Add a
///   new one instead.
pub trait Replicated: Default + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change of the state, typically an enum.
    type Command: Serialize + DeserializeOwned;

    /// The result of a command, which [`Handle::propose`] returns.
    type Output: Send + 'static;

    /// The version of the state and its commands, starting at 1.
    ///
    /// Once all members have run a version, a lower one refuses to run.
    const VERSION: u32 = 1;

    /// Applies a committed command. `now` is the cluster's time at which the leader appended it.
    ///
    /// Every member runs this, and again when it replays its log. So it must not depend on a system
    /// clock, randomness, local settings or the iteration order of a `HashMap`.
    ///
    /// If a command can fail, make the output a `Result`. Do not panic: that would stop every
    /// member at the same entry.
    fn apply(&mut self, command: Self::Command, now: Timestamp) -> Self::Output;

    /// Returns the first [`VERSION`](Self::VERSION) that can apply a command.
    ///
    /// The leader rejects the command until every member has that version. The default is the
    /// current version, so an upgraded member cannot write until the upgrade is complete.
    fn required_version(_command: &Self::Command) -> u32 {
        Self::VERSION
    }
}

/// The [`StateMachine`] of a [`Replicated`] state. It dereferences to that state.
#[derive(Debug, Clone, PartialEq)]
pub struct Typed<T> {
    state: T,
    last_entry_time: Timestamp,
}

impl<T> Deref for Typed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state
    }
}

impl<T: Replicated> StateMachine for Typed<T> {
    type Command<'a> = T::Command;
    type Output = T::Output;

    fn initial(_index: u64) -> Self {
        Typed { state: T::default(), last_entry_time: Timestamp::default() }
    }

    fn newest_format() -> u32 {
        const { assert!(T::VERSION >= 1, "`Replicated::VERSION` starts at 1") };
        T::VERSION
    }

    fn format(bytes: &[u8]) -> Option<u32> {
        let (version, _) = decode_command::<T>(bytes).ok()?;
        Some(version)
    }

    fn decode(bytes: &[u8]) -> Result<T::Command, Error> {
        let (_, command) = decode_command::<T>(bytes)?;
        Ok(command)
    }

    fn apply(&mut self, _position: LogPosition, command: T::Command, now: Timestamp) -> T::Output {
        self.last_entry_time = now;
        self.state.apply(command, now)
    }

    fn last_entry_time(&self) -> Timestamp {
        self.last_entry_time
    }

    fn snapshot(&self) -> WriteSnapshot {
        // The bytes are the snapshot's own copy of the state, so `T` need not be `Clone`.
        let serialized = serialize(&(self.last_entry_time, &self.state));
        Box::new(move |file| {
            let bytes = serialized.map_err(io::Error::other)?;
            // The member deletes the log behind a snapshot, so an unreadable one would lose writes.
            if let Err(error) = deserialize::<(Timestamp, T)>(&mut &bytes[..]) {
                let reason = format!("the state cannot be deserialized: {error}; check its serde attributes");
                return Err(io::Error::other(reason));
            }
            file.write_all(&bytes)
        })
    }

    fn restore(_index: u64, data: &mut dyn Read) -> Result<Self, Error> {
        let (last_entry_time, state) = deserialize(data)?;
        Ok(Typed { state, last_entry_time })
    }
}

impl<T: Replicated> Handle<Typed<T>> {
    /// Replicates a command, and returns its output once a majority has it on disk and this member
    /// has applied it.
    ///
    /// # Errors
    ///
    /// As for [`Handle::write`]: after [`Failure::Rejected`], the command is not applied, and after
    /// [`Failure::Unknown`], it may still be. A command that serde cannot write and read back gets
    /// [`Rejection::NotSerializable`].
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), raftkv_log::Error> {
    /// # let (_cluster, leader, follower) = raftkv_log::testing::counter_cluster().await;
    /// assert_eq!(leader.propose(5).await?, 5);
    ///
    /// // A follower forwards the command to the leader.
    /// assert_eq!(follower.propose(2).await?, 7);
    /// # Ok(()) }
    /// ```
    pub async fn propose(&self, command: T::Command) -> Result<T::Output, Failure> {
        let bytes = encode_command::<T>(command).map_err(|error| {
            error!(%error, "a command cannot be serialized and deserialized; check its serde attributes");
            Failure::Rejected(Rejection::NotSerializable)
        })?;
        Ok(self.write(bytes.into()).await?.output)
    }
}

fn encode_command<T: Replicated>(command: T::Command) -> Result<Vec<u8>, Error> {
    let bytes = serialize(&(T::required_version(&command), command))?;
    // The leader would reject an unreadable command too, but could not say what is wrong with it.
    decode_command::<T>(&bytes)?;
    Ok(bytes)
}

/// Returns a command with the version that it requires.
fn decode_command<T: Replicated>(mut bytes: &[u8]) -> Result<(u32, T::Command), Error> {
    let (version, command) = deserialize(&mut bytes)?;
    // serde ignores unknown fields, so a newer command can look like one that this version knows.
    if version > T::VERSION {
        return Err(format!("the command requires version {version}, but `VERSION` is {}", T::VERSION).into());
    }
    Ok((version, command))
}

fn serialize(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    // Inside `flatten` and `tag`, serde reads a type such as `IpAddr` only in its human-readable
    // form.
    let mut serializer = rmp_serde::Serializer::new(Vec::new()).with_struct_map().with_human_readable();
    value.serialize(&mut serializer)?;
    Ok(serializer.into_inner())
}

fn deserialize<T: DeserializeOwned>(data: &mut dyn Read) -> Result<T, Error> {
    Ok(T::deserialize(&mut rmp_serde::Deserializer::new(data).with_human_readable())?)
}
