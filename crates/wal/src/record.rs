//! Encodes and decodes records and frames. `docs/design/formats.md` has the byte maps.
//!
//! A record is one item in the log, for example an entry. A frame is what one append writes and
//! syncs: a header with a checksum, and a payload of records. All numbers are little-endian. This
//! module does no I/O, and decoding never panics on any input.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType, HardState};
use raftkv_cluster::{LogPosition, Member, MemberId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The maximum length of a frame, including its header. It is the same on all members and exceeds
/// every configurable limit.
pub const FRAME_BYTES_MAX: u64 = 8 << 20;
/// Length u32, CRC32C of the payload u32, sequence u64, XXH3 of these fields u64.
pub const FRAME_HEADER_BYTES: usize = 24;
/// Frames begin at multiples of 8 bytes.
pub const FRAME_ALIGN: usize = 8;

/// Type u8, length u32.
const RECORD_HEADER_BYTES: usize = 5;
/// Term u64, index u64, type u8, context length u32, data length u32.
const ENTRY_FIXED_BYTES: usize = 25;

const KIND_BOOTSTRAP: u8 = 1;
const KIND_ENTRY: u8 = 2;
const KIND_HARD_STATE: u8 = 3;
const KIND_BOOT: u8 = 4;
const KIND_DIRECTORY_ID: u8 = 5;
const KIND_COMPACTED: u8 = 6;

/// A record of the log.
#[derive(Debug, Clone, PartialEq)]
pub enum Record {
    /// The initial members of the cluster.
    Bootstrap(Vec<Member>),
    Entry(Entry),
    HardState(HardState),
    /// The boot number, which increases with each restart.
    Boot(u64),
    /// A peer's directory ID, as this member first saw it.
    DirectoryId {
        member: MemberId,
        directory_id: u64,
    },
    /// The entries up to `base` were compacted away. The log holds the entries after `base` up to
    /// the index `last`. If `last` equals the index of `base`, a snapshot replaced the whole log.
    Compacted {
        base: LogPosition,
        last: u64,
    },
}

/// The payload of a frame contains an invalid record, although its checksum is valid. A newer
/// version or a defective machine wrote it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(&'static str);

/// Clears `frame` and reserves space for the header. Append records to it, then call
/// [`seal_frame`].
pub fn begin_frame(frame: &mut Vec<u8>) {
    frame.clear();
    frame.resize(FRAME_HEADER_BYTES, 0);
}

/// Writes the header into the space reserved by [`begin_frame`], and pads the end.
///
/// `salt` is the segment's salt. It changes each time a file is reused, which invalidates stale
/// frames in a recycled segment.
pub fn seal_frame(frame: &mut Vec<u8>, salt: u64, sequence: u64) {
    let (header, payload) = frame.split_at_mut(FRAME_HEADER_BYTES);
    header[0..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    header[4..8].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
    header[8..16].copy_from_slice(&sequence.to_le_bytes());
    let check = xxh3_64_with_seed(&header[..16], salt);
    header[16..].copy_from_slice(&check.to_le_bytes());
    frame.resize(frame.len().next_multiple_of(FRAME_ALIGN), 0);
}

/// A frame whose header and payload match their checksums.
#[derive(Debug, PartialEq, Eq)]
pub struct WalFrame<'a> {
    pub sequence: u64,
    pub payload: &'a [u8],
}

impl WalFrame<'_> {
    /// Returns the length of the frame with its header and padding.
    pub fn size_bytes(&self) -> usize {
        (FRAME_HEADER_BYTES + self.payload.len()).next_multiple_of(FRAME_ALIGN)
    }
}

/// A frame header that matches its checksum. The payload may be incomplete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    pub sequence: u64,
    payload_bytes: usize,
    payload_crc: u32,
}

impl FrameHeader {
    /// Returns the length of header and payload. Unlike `WalFrame::size_bytes`, it omits the
    /// padding.
    pub fn frame_bytes(&self) -> usize {
        FRAME_HEADER_BYTES + self.payload_bytes
    }
}

/// Reads the frame header at the start of `bytes`. Returns `None` if there is none.
pub fn read_frame_header(bytes: &[u8], salt: u64) -> Option<FrameHeader> {
    let header = bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
    let payload_bytes = u32::from_le_bytes(array(&header[..4])) as usize;
    // Recovery scans whole segments for headers. This check rules out most offsets and is faster
    // than the checksum.
    if payload_bytes == 0 || payload_bytes >= FRAME_BYTES_MAX as usize {
        return None;
    }
    let is_intact = xxh3_64_with_seed(&header[..16], salt).to_le_bytes() == header[16..];
    is_intact.then(|| FrameHeader {
        payload_bytes,
        payload_crc: u32::from_le_bytes(array(&header[4..8])),
        sequence: u64::from_le_bytes(array(&header[8..16])),
    })
}

/// Reads the frame at the start of `bytes`. Returns `None` if it is incomplete or corrupt.
pub fn read_frame(bytes: &[u8], salt: u64) -> Option<WalFrame<'_>> {
    let header = read_frame_header(bytes, salt)?;
    let payload = bytes.get(FRAME_HEADER_BYTES..header.frame_bytes())?;
    (crc32c::crc32c(payload) == header.payload_crc).then_some(WalFrame { sequence: header.sequence, payload })
}

/// Returns the number of bytes that [`put_entry`] appends.
pub fn entry_bytes(entry: &Entry) -> usize {
    RECORD_HEADER_BYTES + ENTRY_FIXED_BYTES + entry.context.len() + entry.data.len()
}

/// Number of bytes that [`put_hard_state`] appends.
pub const HARD_STATE_BYTES: usize = RECORD_HEADER_BYTES + 24;
/// Number of bytes that [`put_directory_id`] appends.
pub const DIRECTORY_ID_BYTES: usize = RECORD_HEADER_BYTES + 16;
/// Number of bytes that [`put_compacted`] appends.
pub const COMPACTED_BYTES: usize = RECORD_HEADER_BYTES + 24;

pub fn put_entry(out: &mut Vec<u8>, entry: &Entry) {
    put_header(out, KIND_ENTRY, entry_bytes(entry) - RECORD_HEADER_BYTES);
    put_u64(out, entry.term);
    put_u64(out, entry.index);
    out.push(match entry.entry_type {
        EntryType::EntryNormal => 0,
        EntryType::EntryConfChange => 1,
        EntryType::EntryConfChangeV2 => 2,
    });
    put_len(out, entry.context.len());
    put_len(out, entry.data.len());
    out.extend_from_slice(&entry.context);
    out.extend_from_slice(&entry.data);
}

pub fn put_hard_state(out: &mut Vec<u8>, state: &HardState) {
    put_numbers(out, KIND_HARD_STATE, &[state.term, state.vote, state.commit]);
}

pub fn put_boot(out: &mut Vec<u8>, number: u64) {
    put_numbers(out, KIND_BOOT, &[number]);
}

pub fn put_directory_id(out: &mut Vec<u8>, member: MemberId, directory_id: u64) {
    put_numbers(out, KIND_DIRECTORY_ID, &[member.0, directory_id]);
}

pub fn put_compacted(out: &mut Vec<u8>, base: LogPosition, last: u64) {
    put_numbers(out, KIND_COMPACTED, &[base.index, base.term, last]);
}

/// Appends the initial members as JSON, as in the snapshot metadata.
pub fn put_bootstrap(out: &mut Vec<u8>, initial_members: &[Member]) {
    let initial_members = serde_json::to_vec(initial_members).expect("members are valid JSON");
    put_header(out, KIND_BOOTSTRAP, initial_members.len());
    out.extend_from_slice(&initial_members);
}

fn put_numbers(out: &mut Vec<u8>, kind: u8, numbers: &[u64]) {
    put_header(out, kind, size_of_val(numbers));
    for number in numbers {
        put_u64(out, *number);
    }
}

fn put_header(out: &mut Vec<u8>, kind: u8, len: usize) {
    out.push(kind);
    put_len(out, len);
}

fn put_len(out: &mut Vec<u8>, len: usize) {
    out.extend_from_slice(&u32::try_from(len).expect("a length is at most FRAME_BYTES_MAX").to_le_bytes());
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Decodes the records of a payload, in order. The iterator ends after the first error.
pub fn records(payload: &[u8]) -> impl Iterator<Item = Result<Record, Malformed>> {
    let mut rest = RecordDecoder(payload);
    std::iter::from_fn(move || {
        if rest.0.is_empty() {
            return None;
        }
        let record = rest.record();
        if record.is_err() {
            rest.0 = &[];
        }
        Some(record)
    })
}

/// The bytes that are not decoded yet.
struct RecordDecoder<'a>(&'a [u8]);

impl<'a> RecordDecoder<'a> {
    fn record(&mut self) -> Result<Record, Malformed> {
        let kind = self.u8()?;
        let len = self.len()?;
        let mut body = RecordDecoder(self.take(len)?);
        let record = match kind {
            KIND_BOOTSTRAP => Record::Bootstrap(body.initial_members()?),
            KIND_ENTRY => Record::Entry(body.entry()?),
            KIND_HARD_STATE => {
                let mut state = HardState::new();
                state.term = body.u64()?;
                state.vote = body.u64()?;
                state.commit = body.u64()?;
                Record::HardState(state)
            }
            KIND_BOOT => Record::Boot(body.u64()?),
            KIND_DIRECTORY_ID => Record::DirectoryId { member: MemberId(body.u64()?), directory_id: body.u64()? },
            KIND_COMPACTED => {
                Record::Compacted { base: LogPosition { index: body.u64()?, term: body.u64()? }, last: body.u64()? }
            }
            _ => return Err(Malformed("a record has an unknown type")),
        };
        if body.0.is_empty() { Ok(record) } else { Err(Malformed("a record is too long for its type")) }
    }

    fn entry(&mut self) -> Result<Entry, Malformed> {
        let mut entry = Entry::new();
        entry.term = self.u64()?;
        entry.index = self.u64()?;
        entry.entry_type = match self.u8()? {
            0 => EntryType::EntryNormal,
            1 => EntryType::EntryConfChange,
            2 => EntryType::EntryConfChangeV2,
            _ => return Err(Malformed("an entry has an unknown type")),
        };
        let context = self.len()?;
        let data = self.len()?;
        let mut both = Bytes::copy_from_slice(self.take(context + data)?);
        entry.context = both.split_to(context);
        entry.data = both;
        Ok(entry)
    }

    fn initial_members(&mut self) -> Result<Vec<Member>, Malformed> {
        let json = std::mem::take(&mut self.0);
        match serde_json::from_slice::<Vec<Member>>(json) {
            Ok(members) if members.iter().all(|member| member.id != MemberId(0)) => Ok(members),
            _ => Err(Malformed("the initial members are invalid")),
        }
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(Malformed("a record is truncated"))?;
        self.0 = rest;
        Ok(taken)
    }

    fn u8(&mut self) -> Result<u8, Malformed> {
        Ok(self.take(1)?[0])
    }

    fn len(&mut self) -> Result<usize, Malformed> {
        Ok(u32::from_le_bytes(array(self.take(4)?)) as usize)
    }

    fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(u64::from_le_bytes(array(self.take(8)?)))
    }
}

fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.try_into().expect("the slice has this length")
}

#[cfg(test)]
mod tests {
    //! Records survive a round trip, the format does not change by accident, and invalid bytes
    //! cause no panic.

    use proptest::prelude::*;
    use raftkv_cluster::PeerUrl;

    use super::*;

    fn put(out: &mut Vec<u8>, record: &Record) {
        match record {
            Record::Bootstrap(initial_members) => put_bootstrap(out, initial_members),
            Record::Entry(entry) => put_entry(out, entry),
            Record::HardState(state) => put_hard_state(out, state),
            Record::Boot(number) => put_boot(out, *number),
            Record::DirectoryId { member, directory_id } => put_directory_id(out, *member, *directory_id),
            Record::Compacted { base, last } => put_compacted(out, *base, *last),
        }
    }

    fn entry(term: u64, index: u64, kind: u8, context: Vec<u8>, data: Vec<u8>) -> Entry {
        let mut entry = Entry::new();
        entry.term = term;
        entry.index = index;
        entry.entry_type =
            [EntryType::EntryNormal, EntryType::EntryConfChange, EntryType::EntryConfChangeV2][usize::from(kind)];
        entry.context = context.into();
        entry.data = data.into();
        entry
    }

    fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
        let mut state = HardState::new();
        state.term = term;
        state.vote = vote;
        state.commit = commit;
        state
    }

    fn any_record() -> impl Strategy<Value = Record> {
        let bytes = || proptest::collection::vec(any::<u8>(), 0..40);
        let urls = proptest::collection::vec((1u16..).prop_map(|port| format!("http://a.b:{port}")), 0..3);
        let member = (1u64.., urls).prop_map(|(id, urls)| Member {
            id: MemberId(id),
            urls: urls.iter().map(|url| PeerUrl::parse(url).unwrap()).collect(),
        });
        prop_oneof![
            proptest::collection::vec(member, 0..4).prop_map(Record::Bootstrap),
            (any::<u64>(), any::<u64>(), 0..3u8, bytes(), bytes())
                .prop_map(|(term, index, kind, context, data)| Record::Entry(entry(term, index, kind, context, data))),
            any::<[u64; 3]>().prop_map(|[term, vote, commit]| Record::HardState(hard_state(term, vote, commit))),
            any::<u64>().prop_map(Record::Boot),
            any::<[u64; 2]>()
                .prop_map(|[member, directory_id]| Record::DirectoryId { member: MemberId(member), directory_id }),
            any::<[u64; 3]>()
                .prop_map(|[index, term, last]| Record::Compacted { base: LogPosition { index, term }, last }),
        ]
    }

    proptest! {
        #[test]
        fn frame_round_trip_preserves_records(
            written in proptest::collection::vec(any_record(), 1..8), salt: u64, sequence: u64,
        ) {
            let mut frame = Vec::new();
            begin_frame(&mut frame);
            written.iter().for_each(|record| put(&mut frame, record));
            seal_frame(&mut frame, salt, sequence);
            prop_assert_eq!(frame.len() % FRAME_ALIGN, 0);

            let read = read_frame(&frame, salt).unwrap();
            prop_assert_eq!((read.sequence, read.size_bytes()), (sequence, frame.len()));
            let records: Result<Vec<Record>, Malformed> = records(read.payload).collect();
            prop_assert_eq!(records, Ok(written));
            prop_assert_eq!(read_frame(&frame, salt ^ 1), None);
            prop_assert_eq!(read_frame(&frame[..frame.len() - FRAME_ALIGN], salt), None);
        }

        #[test]
        fn decoding_any_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0..8u8) {
            read_frame(&bytes, 0);
            records(&bytes).for_each(drop);
            // The same with a valid record header, so that the decoder reaches the body.
            let mut with_header = vec![kind];
            put_len(&mut with_header, bytes.len());
            with_header.extend_from_slice(&bytes);
            records(&with_header).for_each(drop);
        }
    }

    #[test]
    fn frame_encoding_matches_golden_bytes() {
        let member = Member { id: MemberId(1), urls: vec![PeerUrl::parse("http://a:1").unwrap()] };
        let mut frame = Vec::new();
        begin_frame(&mut frame);
        put_bootstrap(&mut frame, &[member]);
        put_entry(&mut frame, &entry(2, 3, 1, b"c".to_vec(), b"data".to_vec()));
        put_hard_state(&mut frame, &hard_state(2, 1, 3));
        put_boot(&mut frame, 7);
        put_directory_id(&mut frame, MemberId(2), 0x0123_4567_89ab_cdef);
        put_compacted(&mut frame, LogPosition { index: 3, term: 2 }, 9);
        seal_frame(&mut frame, 0x5a17, 42);
        let hex: Vec<String> =
            frame.chunks(16).map(|line| line.iter().map(|byte| format!("{byte:02x}")).collect()).collect();
        assert_eq!(hex, GOLDEN, "the format changed: describe it in docs/design/formats.md");
    }

    const GOLDEN: [&str; 12] = [
        "a4000000d05e1db92a00000000000000",
        "41a1ce49191686b501200000005b7b22",
        "6964223a312c2275726c73223a5b2268",
        "7474703a2f2f613a31225d7d5d021e00",
        "00000200000000000000030000000000",
        "00000101000000040000006364617461",
        "03180000000200000000000000010000",
        "00000000000300000000000000040800",
        "00000700000000000000051000000002",
        "00000000000000efcdab896745230106",
        "18000000030000000000000002000000",
        "00000000090000000000000000000000",
    ];

    #[test]
    fn unknown_record_type_is_an_error() {
        let mut payload = Vec::new();
        put_boot(&mut payload, 1);
        payload.extend_from_slice(&[7, 0, 0, 0, 0]);
        put_boot(&mut payload, 2);
        let found: Vec<_> = records(&payload).collect();
        assert_eq!(found[0], Ok(Record::Boot(1)));
        assert!(found[1].as_ref().unwrap_err().to_string().contains("unknown type"));
        assert_eq!(found.len(), 2);
    }
}
