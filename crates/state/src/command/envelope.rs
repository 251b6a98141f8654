//! The envelope is what a member proposes to the log: commands, with their user, idempotency key
//! and work limit.

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use raftkv_cluster::{COMMAND_BYTES_MAX, Space};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use smallvec::SmallVec;

use super::format::{self, FORMAT, NEWEST_FORMAT};
use super::{Command, Identity, codec};

/// The decoder reserves space for at most this many commands before it has read them.
const RESERVED_COMMANDS_MAX: usize = 1024;

/// Commands that run one after the other. Each succeeds or fails alone, at a revision of its own.
///
/// Most envelopes have one command. A pipeline sends several, so that a retry cannot reorder them.
/// An envelope without commands makes a *clock entry*, which only advances the store's clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope<'a> {
    /// The client in whose name the commands run, or `None` for [`Identity::ANONYMOUS`]. The store
    /// checks permissions when it applies a command, so a revocation takes effect at one position
    /// in the log.
    #[serde(borrow)]
    pub identity: Option<Identity<'a>>,
    /// Makes a retry safe. The envelope must then have exactly one command. For 60 seconds, a retry
    /// with the same key gets the original result, and another command with that key is rejected.
    #[serde(with = "serde_bytes")]
    pub idempotency_key: Option<&'a [u8]>,
    /// Whether the commands share the largest work limit, `Cost::LONG`. A work limit bounds the
    /// keys that the commands visit and the bytes that they copy. A member proposes the long
    /// envelopes that may be slow one at a time, so that ordinary commands never wait behind many.
    pub is_long: bool,
    /// The commands, in order.
    #[serde(borrow, deserialize_with = "deserialize_commands")]
    pub commands: SmallVec<[Command<'a>; 1]>,
    /// The command format, which is the first byte of the encoding. The encoder raises it to the
    /// oldest format that has the commands, so the default of 0 asks for that one.
    #[serde(skip)]
    pub format: u8,
}

/// Why this version cannot apply an envelope from the log. The member stops without applying the
/// entry that holds the envelope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum DecodeError {
    #[error("a command has format {0}, which a newer version of raftkv wrote: upgrade this member")]
    NewerFormat(u8),
    #[error("a command has format {0}, from an unreleased build of raftkv; export the keys with that build")]
    OlderFormat(u8),
    #[error("unknown command in the log: a newer version of raftkv may have written it, so upgrade this member")]
    Unknown,
}

impl<'a> From<Command<'a>> for Envelope<'a> {
    fn from(command: Command<'a>) -> Self {
        Envelope { commands: SmallVec::from_buf([command]), ..Envelope::default() }
    }
}

impl<'a> Envelope<'a> {
    /// Encodes the envelope for the log. Returns `None` if the envelope exceeds a limit, because
    /// the members would refuse to decode it.
    pub fn encode(&self) -> Option<Bytes> {
        self.encode_for(self.format.into())
    }

    /// Like [`Envelope::encode`], in the format that the cluster uses. That is 0 if it is unknown.
    pub fn encode_for(&self, cluster_format: u32) -> Option<Bytes> {
        if !self.is_valid() {
            return None;
        }
        let number = cluster_format.min(NEWEST_FORMAT.into()) as u8;
        let number = number.max(format::required_by(&self.commands));
        let bytes = codec::to_bytes(&(number, self));
        if bytes.len() > COMMAND_BYTES_MAX {
            return None;
        }
        Some(bytes)
    }

    /// Decodes an envelope that this or another member encoded. Keys and values are not copied.
    #[inline]
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        match bytes {
            [number @ ..FORMAT, ..] => Err(DecodeError::OlderFormat(*number)),
            [number, ..] if *number > NEWEST_FORMAT => Err(DecodeError::NewerFormat(*number)),
            [number, body @ ..] => match codec::from_bytes::<Self>(body) {
                Some(envelope) if envelope.is_valid() => Ok(Envelope { format: *number, ..envelope }),
                Some(_) | None => Err(DecodeError::Unknown),
            },
            [] => Err(DecodeError::Unknown),
        }
    }

    fn is_valid(&self) -> bool {
        if self.idempotency_key.is_some() && self.commands.len() != 1 {
            return false;
        }
        self.commands.iter().all(Command::is_valid)
    }

    /// Returns what the commands do to the size of the store.
    pub fn space(&self) -> Space {
        let has = |space| self.commands.iter().any(|command| command.space() == space);
        if has(Space::Takes) {
            Space::Takes
        } else if has(Space::Frees) {
            Space::Frees
        } else {
            Space::Keeps
        }
    }

    /// Returns the number of conditions and operations that may run.
    pub fn operations(&self) -> usize {
        self.commands.iter().map(Command::operations).sum()
    }
}

impl Command<'_> {
    /// Encodes the command in an envelope of its own, without a client. See [`Envelope::encode`].
    pub fn encode(self) -> Option<Bytes> {
        Envelope::from(self).encode()
    }
}

/// Replaces the decoder of `SmallVec`, which reserves whatever length the input claims. A few bytes
/// could then request terabytes.
fn deserialize_commands<'de: 'a, 'a, D: Deserializer<'de>>(input: D) -> Result<SmallVec<[Command<'a>; 1]>, D::Error> {
    input.deserialize_seq(CommandsVisitor(PhantomData))
}

struct CommandsVisitor<'a>(PhantomData<Command<'a>>);

impl<'de: 'a, 'a> Visitor<'de> for CommandsVisitor<'a> {
    type Value = SmallVec<[Command<'a>; 1]>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list of commands")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut commands = SmallVec::with_capacity(list.size_hint().unwrap_or(0).min(RESERVED_COMMANDS_MAX));
        while let Some(command) = list.next_element()? {
            commands.push(command);
        }
        Ok(commands)
    }
}
