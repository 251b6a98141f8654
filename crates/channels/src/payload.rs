//! The *payload* of a log entry: the client writes that it carries, and their format.
//!
//! Writes that are proposed together share entries. For raft, the log and the network, an entry
//! with many small writes costs as much as an entry with one.
//!
//! ```text
//!                  context                                                 data
//! one write        stamp, RequestId                                        command
//! several writes   stamp, for each: RequestId, length of command, u32 LE   all commands, joined
//!
//! stamp            clock and Unix time in milliseconds, u64 LE each;
//!                  u8: 1 if the term began with a leadership transfer, otherwise 0
//! ```
//!
//! `context` and `data` are the two byte fields of a raft entry. The [`Stamp`] is the leader's
//! time.

use bytes::{BufMut, Bytes, BytesMut};
use raftkv_base::rare_paths::Threshold;

use crate::clock::{Stamp, Timestamp};
use crate::{COMMAND_BYTES_MAX, RequestId};

/// The size limit of a command that shares an entry with other commands, in bytes.
///
/// A longer command has its own entry. The service can then keep a slice of that command, such as a
/// large value, without also keeping other commands in memory.
pub const SHARED_COMMAND_BYTES_MAX: usize = 4 << 10;

/// The maximum total size of the commands in a shared entry. An entry is sent in one message.
const SHARED_BYTES_MAX: Threshold = Threshold { normal: 64 << 10, tiny: 512 };

/// The maximum number of writes in an entry. The service applies them in one step.
const SHARED_WRITES_MAX: Threshold = Threshold { normal: 512, tiny: 8 };

/// Bytes of the stamp at the start of the context.
const STAMP_BYTES: usize = 17;

/// Bytes that a write takes in the context of a shared entry.
const HEADER_BYTES: usize = RequestId::BYTES + 4;

/// The writes of one log entry, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Payload {
    context: Bytes,
    data: Bytes,
}

impl Payload {
    /// Returns a payload without writes. The service skips it.
    pub fn none() -> Self {
        Payload { context: Bytes::new(), data: Bytes::new() }
    }

    /// Packs writes into as few entries as possible, in order.
    pub fn pack(stamp: Stamp, mut writes: &[(RequestId, Bytes)]) -> Vec<Payload> {
        let mut packed = Vec::new();
        while !writes.is_empty() {
            let (entry, rest) = writes.split_at(next_entry_len(writes));
            packed.push(match entry {
                [(request, command)] => Payload::single(stamp, *request, command.clone()),
                _ => Payload::shared(stamp, entry),
            });
            writes = rest;
        }
        packed
    }

    pub fn single(stamp: Stamp, request: RequestId, command: Bytes) -> Self {
        let mut context = [0; STAMP_BYTES + RequestId::BYTES];
        context[..STAMP_BYTES].copy_from_slice(&write_stamp(stamp));
        context[STAMP_BYTES..].copy_from_slice(&request.to_bytes());
        Payload { context: Bytes::copy_from_slice(&context), data: command }
    }

    fn shared(stamp: Stamp, writes: &[(RequestId, Bytes)]) -> Self {
        let mut context = BytesMut::with_capacity(STAMP_BYTES + writes.len() * HEADER_BYTES);
        context.put_slice(&write_stamp(stamp));
        let mut data = BytesMut::with_capacity(writes.iter().map(|(_, command)| command.len()).sum());
        for (request, command) in writes {
            context.put_slice(&request.to_bytes());
            context.put_u32_le(command.len() as u32);
            data.put_slice(command);
        }
        Payload { context: context.freeze(), data: data.freeze() }
    }

    /// Reads the writes of an entry. Returns `None` if the bytes are not a possible output of
    /// [`Payload::pack`].
    pub fn read(context: Bytes, data: Bytes) -> Option<Self> {
        let is_one = context.len() == STAMP_BYTES + RequestId::BYTES && data.len() <= COMMAND_BYTES_MAX;
        let payload = Payload { context, data };
        (is_one || payload.is_shared()).then_some(payload)
    }

    /// Whether this is a valid entry with several writes.
    fn is_shared(&self) -> bool {
        let (headers, rest) = self.request_ids().as_chunks();
        let lens = || headers.iter().map(|header| read_header(header).1);
        rest.is_empty()
            && (2..=SHARED_WRITES_MAX.get()).contains(&headers.len())
            && lens().all(|len| len <= SHARED_COMMAND_BYTES_MAX)
            && lens().sum::<usize>() == self.data.len()
            && self.data.len() <= SHARED_BYTES_MAX.get()
    }

    /// Returns the number of writes.
    pub fn count(&self) -> usize {
        Payload::count_in(&self.context)
    }

    /// Returns the number of writes in an entry with this context. An empty entry counts as 1.
    pub fn count_in(context: &[u8]) -> usize {
        // A single write has no length field, so the division gives 0 for it, too.
        (context.len().saturating_sub(STAMP_BYTES) / HEADER_BYTES).max(1)
    }

    /// Returns the stamp, or `None` for an entry without writes.
    pub fn stamp(&self) -> Option<Stamp> {
        let (clock, rest) = self.context.split_first_chunk()?;
        let (unix, rest) = rest.split_first_chunk()?;
        let time = Timestamp { clock_millis: u64::from_le_bytes(*clock), unix_millis: u64::from_le_bytes(*unix) };
        Some(Stamp { time, is_transferred: *rest.first()? != 0 })
    }

    /// Returns the encoded stamp and request IDs.
    pub fn context(&self) -> &Bytes {
        &self.context
    }

    /// Returns the context after the stamp: one request ID, or several with a length after each.
    fn request_ids(&self) -> &[u8] {
        self.context.get(STAMP_BYTES..).unwrap_or_default()
    }

    /// Returns the request ID and the command of each write.
    pub fn iter(&self) -> impl Iterator<Item = (RequestId, &[u8])> {
        let one = RequestId::from_bytes(self.request_ids()).map(|request| (request, self.data.len()));
        // Either `one` or `headers` is empty: a lone request ID is shorter than a header.
        let (headers, _) = self.request_ids().as_chunks();
        let mut rest = &self.data[..];
        one.into_iter().chain(headers.iter().map(read_header)).map(move |(request, len)| {
            let (command, after) = rest.split_at(len);
            rest = after;
            (request, command)
        })
    }

    /// Returns all commands without separators. [`Payload::iter`] returns slices of them.
    pub fn commands(&self) -> &Bytes {
        &self.data
    }

    /// Returns the context and the data of the entry.
    pub fn into_entry(self) -> (Bytes, Bytes) {
        (self.context, self.data)
    }
}

/// Returns how many of these writes go into the next entry.
fn next_entry_len(writes: &[(RequestId, Bytes)]) -> usize {
    let mut bytes = 0;
    let mut len = 0;
    for (_, command) in writes.iter().take(SHARED_WRITES_MAX.get()) {
        bytes += command.len();
        if command.len() > SHARED_COMMAND_BYTES_MAX || bytes > SHARED_BYTES_MAX.get() {
            break;
        }
        len += 1;
    }
    // A command that is too long to share an entry gets its own.
    len.max(1)
}

fn write_stamp(Stamp { time, is_transferred }: Stamp) -> [u8; STAMP_BYTES] {
    let mut bytes = [0; STAMP_BYTES];
    bytes[..8].copy_from_slice(&time.clock_millis.to_le_bytes());
    bytes[8..16].copy_from_slice(&time.unix_millis.to_le_bytes());
    bytes[16] = is_transferred.into();
    bytes
}

/// Reads the request ID of a write and the length of its command.
fn read_header(header: &[u8; HEADER_BYTES]) -> (RequestId, usize) {
    let (request, len) = header.split_first_chunk::<{ RequestId::BYTES }>().expect("a header starts with a request ID");
    let len: [u8; 4] = len.try_into().expect("a header ends with four bytes of length");
    (RequestId::from_array(request), u32::from_le_bytes(len) as usize)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raftkv_cluster::MemberId;

    use super::*;

    const STAMP: Stamp = Stamp { time: Timestamp { clock_millis: 5, unix_millis: 6 }, is_transferred: true };

    fn request(counter: u64) -> RequestId {
        RequestId { node: MemberId(1), boot: 2, counter }
    }

    fn writes(lens: &[usize]) -> Vec<(RequestId, Bytes)> {
        (1..).zip(lens).map(|(counter, len)| (request(counter), vec![counter as u8; *len].into())).collect()
    }

    /// Returns how many writes each entry has. Every member must be able to read it.
    fn counts(lens: &[usize]) -> Vec<usize> {
        let is_readable = |entry: &Payload| {
            let (context, data) = entry.clone().into_entry();
            Payload::read(context, data).is_some()
        };
        let packed = Payload::pack(STAMP, &writes(lens));
        assert!(packed.iter().all(is_readable), "{lens:?}");
        packed.iter().map(Payload::count).collect()
    }

    /// Logs on disk contain these bytes, so the format must not change.
    #[test]
    fn entry_format_is_stable() {
        let [entry] = &Payload::pack(STAMP, &[(request(3), Bytes::from_static(b"one"))])[..] else {
            panic!("one entry")
        };
        let id = |counter: u8| [&[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, counter][..], &[0; 7]].concat();
        let stamp = vec![5, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 1];
        assert_eq!(entry.clone().into_entry(), ([stamp.clone(), id(3)].concat().into(), Bytes::from_static(b"one")));
        let two = [(request(3), Bytes::from_static(b"one")), (request(4), Bytes::from_static(b"more"))];
        let [entry] = &Payload::pack(STAMP, &two)[..] else { panic!("one entry") };
        let ids = [stamp, id(3), vec![3, 0, 0, 0], id(4), vec![4, 0, 0, 0]].concat();
        assert_eq!(entry.clone().into_entry(), (ids.into(), Bytes::from_static(b"onemore")));
    }

    #[test]
    fn small_writes_share_entry_and_large_one_does_not() {
        assert!(counts(&[]).is_empty());
        assert_eq!(counts(&[5; 30]), [30]);
        assert_eq!(counts(&[0, 0]), [2]);
        assert_eq!(counts(&[10, 20, SHARED_COMMAND_BYTES_MAX + 1, 30, 40]), [2, 1, 2]);
        assert_eq!(counts(&[SHARED_COMMAND_BYTES_MAX; 17]), [16, 1]);
        assert_eq!(counts(&[&[4096; 15][..], &[4000, 96, 0]].concat()), [18], "64 KiB");
        assert_eq!(counts(&[&[4096; 15][..], &[4000, 97, 0]].concat()), [16, 2], "one byte more");
        assert_eq!(
            counts(&[1; 2 * SHARED_WRITES_MAX.normal + 1]),
            [SHARED_WRITES_MAX.get(), SHARED_WRITES_MAX.get(), 1]
        );
        assert_eq!(counts(&[COMMAND_BYTES_MAX; 2]), [1, 1]);
    }

    /// The log in memory has a limit, which counts the bytes of the writes.
    #[test]
    fn shared_entry_takes_no_more_memory_than_its_writes() {
        let (context, data) = Payload::pack(STAMP, &writes(&[30; 10])).remove(0).into_entry();
        let capacity = |bytes: Bytes| bytes.try_into_mut().unwrap().capacity();
        assert_eq!((capacity(context), capacity(data)), (STAMP_BYTES + 10 * HEADER_BYTES, 300));
    }

    #[test]
    fn invalid_entry_is_not_read() {
        let (context, data) = Payload::pack(STAMP, &writes(&[3, 4])).remove(0).into_entry();
        let read = |context: &[u8], data: &[u8]| Payload::read(context.to_vec().into(), data.to_vec().into());
        assert!(read(&context, &data).is_some());
        assert_eq!(read(&context, &data[1..]), None, "data too short");
        assert_eq!(read(&context, &[&data[..], b"1"].concat()), None, "data too long");
        assert_eq!(read(&context[1..], &data), None, "an incomplete header");
        assert_eq!(read(&context[..STAMP_BYTES + HEADER_BYTES], &data[..3]), None, "a single write with a length");
        assert_eq!(read(b"", &data), None, "no request ID");
        let large = vec![0; COMMAND_BYTES_MAX + 1];
        assert_eq!(read(&context[..STAMP_BYTES + RequestId::BYTES], &large), None, "a command that is too long");
        let mut lens = context.to_vec();
        lens[STAMP_BYTES..][RequestId::BYTES..HEADER_BYTES].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(read(&lens, &data), None, "a length beyond the data");
    }

    proptest! {
        #[test]
        fn packed_writes_are_read_back(
            lens in prop::collection::vec(prop_oneof![9 => 0..200usize, 1 => 0..9000usize], 0..80),
        ) {
            let writes = writes(&lens);
            let packed = Payload::pack(STAMP, &writes);
            let read: Vec<_> = packed.iter().flat_map(|entry| {
                let (context, data) = entry.clone().into_entry();
                assert_eq!(Payload::read(context, data).as_ref(), Some(entry));
                assert_eq!((entry.iter().count(), entry.stamp()), (entry.count(), Some(STAMP)));
                entry.iter().map(|(request, command)| (request, entry.commands().slice_ref(command)))
            }).collect();
            prop_assert_eq!(read, writes);
        }

        #[test]
        fn reading_any_bytes_never_panics(
            context in prop::collection::vec(0..5u8, 0..90),
            data in prop::collection::vec(any::<u8>(), 0..9),
        ) {
            if let Some(writes) = Payload::read(context.into(), data.into()) {
                prop_assert_eq!(writes.iter().count(), writes.count());
            }
        }
    }
}
