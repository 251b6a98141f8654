//! Replaces an invalid `:authority` (HTTP/2's `Host`) before h2, the HTTP/2 library, sees it.
//!
//! Some gRPC clients send their whole target as `:authority`, for example `a:2379,b:2379`. etcd
//! ignores the value, but h2 resets the stream. [`AuthorityFilter`] overwrites such a value with
//! underscores. The length stays the same, so the HPACK dynamic tables of both sides drop the same
//! entries (RFC 7541 §4.1), and the filter needs no table of its own.
//!
//! The replacement is not a name of this server, so it passes no check that requires one.
//!
//! HPACK is the header compression of HTTP/2. A header is either a literal, or an index into a
//! fixed *static table* or into a *dynamic table* of earlier headers.

use std::borrow::Cow;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use httlib_huffman::DecoderSpeed;
use hyper::http::uri::Authority;
use tokio::io::{AsyncRead, ReadBuf};

use super::http2_frame::{CONTINUATION, FRAME_HEAD_BYTES, FrameHead, HEADERS, PREFACE_BYTES};

/// The length of the fields that the flag `PRIORITY` adds before the headers.
const PRIORITY_BYTES: usize = 5;

// Frame flags (RFC 9113 §6.2).
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// The index of `:authority` in HPACK's static table. The entry has an empty value.
const AUTHORITY_INDEX: usize = 1;

/// A header block that is larger or has more frames passes unchanged. h2 accepts frames of this
/// size.
const BLOCK_BYTES_MAX: usize = 16 << 10;
const BLOCK_FRAMES_MAX: usize = 16;

const READ_BYTES: usize = 4 << 10;

/// A reader that wraps an HTTP/2 connection from its first byte, and replaces invalid authorities.
///
/// A client uses one authority for a connection. If the first request needs no replacement, the
/// filter turns itself off. Malformed input passes unchanged, and h2 rejects it.
pub struct AuthorityFilter<S> {
    stream: S,
    state: RewriteState,
    /// Bytes from the client that are not examined yet: at most a header block and one read.
    input: BytesMut,
    /// Bytes that are ready for h2.
    output: Bytes,
    /// The remaining length of the preface or frame that is passing unchanged.
    passing_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RewriteState {
    BeforeFirstRequest,
    /// The client sends its authority again whenever its dynamic table has dropped the entry.
    Replacing,
    Off,
}

impl<S> AuthorityFilter<S> {
    pub fn new(stream: S) -> Self {
        AuthorityFilter {
            stream,
            state: RewriteState::BeforeFirstRequest,
            input: BytesMut::new(),
            output: Bytes::new(),
            passing_bytes: PREFACE_BYTES,
        }
    }

    /// Moves bytes from `input` to the empty `output`. Returns false if it needs more input.
    fn advance(&mut self) -> bool {
        if self.passing_bytes == 0 {
            let Some(head) = FrameHead::parse(&self.input) else { return false };
            if head.kind == HEADERS {
                match HeaderBlock::parse(head, &self.input) {
                    ParsedHeaders::Incomplete => return false,
                    ParsedHeaders::Complete(block) => {
                        if let Some(frame) = block.rewrite() {
                            let wire_bytes = block.wire_bytes;
                            self.input.advance(wire_bytes);
                            self.output = frame.into();
                            self.state = RewriteState::Replacing;
                            return true;
                        }
                    }
                    ParsedHeaders::Unusable => {}
                }
                if self.state == RewriteState::BeforeFirstRequest {
                    self.turn_off();
                    return true;
                }
            }
            self.passing_bytes = FRAME_HEAD_BYTES + head.length;
        }

        let length = self.passing_bytes.min(self.input.len());
        self.passing_bytes -= length;
        self.output = self.input.split_to(length).freeze();
        length > 0
    }

    fn turn_off(&mut self) {
        self.output = std::mem::take(&mut self.input).freeze();
        self.state = RewriteState::Off;
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityFilter<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.output.is_empty() {
            if this.state == RewriteState::Off {
                return Pin::new(&mut this.stream).poll_read(cx, buffer);
            }
            let has_advanced = this.advance();
            if !has_advanced {
                let mut chunk = [0; READ_BYTES];
                let mut chunk = ReadBuf::new(&mut chunk);
                ready!(Pin::new(&mut this.stream).poll_read(cx, &mut chunk))?;
                match chunk.filled() {
                    [] => this.turn_off(),
                    bytes => this.input.extend_from_slice(bytes),
                }
            }
        }
        buffer.put_slice(&this.output.split_to(this.output.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

/// A `HEADERS` frame with its `CONTINUATION` frames.
struct HeaderBlock<'a> {
    head: FrameHead,
    payloads: Vec<&'a [u8]>,
    wire_bytes: usize,
}

enum ParsedHeaders<'a> {
    Complete(HeaderBlock<'a>),
    /// The rest of the block has not arrived yet.
    Incomplete,
    /// The block is malformed or too large, and passes unchanged.
    Unusable,
}

impl<'a> HeaderBlock<'a> {
    /// Parses the block at the start of `input`, whose first frame has the head `first`.
    fn parse(first: FrameHead, input: &'a [u8]) -> ParsedHeaders<'a> {
        let mut block = HeaderBlock { head: first, payloads: Vec::new(), wire_bytes: 0 };
        while block.payloads.len() < BLOCK_FRAMES_MAX {
            let Some(head) = FrameHead::parse(&input[block.wire_bytes..]) else { return ParsedHeaders::Incomplete };
            let start = block.wire_bytes + FRAME_HEAD_BYTES;
            block.wire_bytes = start + head.length;
            let is_continuation = head.kind == CONTINUATION && head.stream_id == first.stream_id;
            let is_in_block = block.payloads.is_empty() || is_continuation;
            if !is_in_block || block.wire_bytes > BLOCK_BYTES_MAX {
                return ParsedHeaders::Unusable;
            }

            let Some(payload) = input.get(start..block.wire_bytes) else { return ParsedHeaders::Incomplete };
            block.payloads.push(payload);
            if head.flags & END_HEADERS != 0 {
                return ParsedHeaders::Complete(block);
            }
        }
        ParsedHeaders::Unusable
    }

    /// Returns the block as one frame with a valid authority, or `None` to leave it unchanged.
    fn rewrite(&self) -> Option<Vec<u8>> {
        let mut first = self.payloads[0];
        let flags = self.head.flags;
        if flags & PADDED != 0 {
            let padding = usize::from(*first.split_off_first()?);
            first = &first[..first.len().checked_sub(padding)?];
        }
        let priority_bytes = if flags & PRIORITY != 0 { PRIORITY_BYTES } else { 0 };
        let priority = first.split_off(..priority_bytes)?;

        let continuations = self.payloads[1..].concat();
        let fields = replace_authority(&[first, &continuations].concat())?;
        let payload = [priority, &fields].concat();
        if payload.len() > BLOCK_BYTES_MAX {
            return None;
        }
        let head = FrameHead { flags: (flags & !PADDED) | END_HEADERS, ..self.head };
        Some(head.with_payload(&payload))
    }
}

/// Returns HPACK fields with their first `:authority` replaced, if it is invalid (RFC 7541 §6).
fn replace_authority(fields: &[u8]) -> Option<Vec<u8>> {
    let mut rest = fields;
    loop {
        let before = &fields[..fields.len() - rest.len()];
        // The high bits of the first byte give the kind of the field. The other 7, 6, 5 or 4 bits
        // start an integer.
        let (is_added_to_table, name_index) = match rest.first()? {
            // A reference to a table entry. The filter has already seen each dynamic entry as a
            // literal, so only the empty authority of the static table needs a replacement.
            0x80.. => match take_integer(&mut rest, 7)? {
                // Becomes the literal `:authority: _`, which stays out of the dynamic table.
                AUTHORITY_INDEX => return Some([before, &[AUTHORITY_INDEX as u8], &placeholder(1), rest].concat()),
                _ => continue,
            },
            // A literal field that the decoder adds to its dynamic table.
            0x40.. => (true, take_integer(&mut rest, 6)?),
            // A dynamic table size update.
            0x20.. => {
                take_integer(&mut rest, 5)?;
                continue;
            }
            // A literal field that stays out of the dynamic table.
            _ => (false, take_integer(&mut rest, 4)?),
        };

        let is_authority = match name_index {
            // Index 0 means that the name follows as a string.
            0 => *take_string(&mut rest)? == *b":authority",
            index => index == AUTHORITY_INDEX,
        };
        let before_value = &fields[..fields.len() - rest.len()];
        let value = take_string(&mut rest)?;
        if is_authority {
            if Authority::try_from(&*value).is_ok() {
                return None;
            }
            // An empty value needs a longer replacement, which would change the size of the table.
            if value.is_empty() && is_added_to_table {
                return None;
            }
            return Some([before_value, &placeholder(value.len().max(1)), rest].concat());
        }
    }
}

/// Takes an integer that starts in the low bits of the first byte (RFC 7541 §5.1).
fn take_integer(input: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let mut value = usize::from(*input.split_off_first()?) & mask;
    if value < mask {
        return Some(value);
    }
    // A prefix of all ones continues with 7 bits per byte, until a byte has its high bit clear.
    for shift in [0, 7, 14, 21] {
        let byte = *input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Takes a string literal and decodes it (RFC 7541 §5.2).
fn take_string<'a>(input: &mut &'a [u8]) -> Option<Cow<'a, [u8]>> {
    let is_huffman = *input.first()? >= 0x80;
    let length = take_integer(input, 7)?;
    let bytes = input.split_off(..length)?;
    if !is_huffman {
        return Some(bytes.into());
    }
    let mut decoded = Vec::new();
    httlib_huffman::decode(bytes, &mut decoded, DecoderSpeed::FourBits).ok()?;
    Some(decoded.into())
}

/// Returns a string literal of `length` underscores.
fn placeholder(length: usize) -> Vec<u8> {
    // Writes the length as `take_integer` reads it, with a prefix of 7 bits.
    let mut literal = vec![length.min(0x7f) as u8];
    if let Some(mut rest) = length.checked_sub(0x7f) {
        while rest >= 0x80 {
            literal.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        literal.push(rest as u8);
    }
    literal.put_bytes(b'_', length);
    literal
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;

    /// The preface and empty `SETTINGS`.
    const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    const INVALID: &[u8] = b"\x83\x41\x07a:1,b:2\x86";
    const REPLACED: &[u8] = b"\x83\x41\x07_______\x86";

    /// Returns one chunk for each read.
    struct Reads<'a>(std::slice::Chunks<'a, u8>);

    impl AsyncRead for Reads<'_> {
        fn poll_read(mut self: Pin<&mut Self>, _: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            buffer.put_slice(self.0.next().unwrap_or_default());
            Poll::Ready(Ok(()))
        }
    }

    /// Returns what h2 reads after `HELLO`. The size of the reads must not matter.
    fn filtered(frames: &[u8]) -> Vec<u8> {
        let input = [HELLO, frames].concat();
        let [bytewise, others @ ..] = [1, 7, READ_BYTES].map(|read_bytes| {
            let mut filter = AuthorityFilter::new(Reads(input.chunks(read_bytes)));
            let mut output = Vec::new();
            let mut buffer = [0; READ_BYTES];
            while let length @ 1.. = filter.read(&mut buffer).now_or_never().unwrap().unwrap() {
                assert!(filter.input.len() + filter.output.len() <= 2 * BLOCK_BYTES_MAX + READ_BYTES);
                output.extend_from_slice(&buffer[..length]);
            }
            output
        });
        assert!(others.iter().all(|other| *other == bytewise));
        bytewise.strip_prefix(HELLO).unwrap().to_vec()
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        FrameHead { length: payload.len(), kind, flags, stream_id: 1 }.with_payload(payload)
    }

    fn headers(fields: &[u8]) -> Vec<u8> {
        frame(HEADERS, END_HEADERS, fields)
    }

    fn huffman(text: &[u8]) -> Vec<u8> {
        let mut coded = Vec::new();
        httlib_huffman::encode(text, &mut coded).unwrap();
        [&[0x80 | coded.len() as u8], &coded[..]].concat()
    }

    #[test]
    fn invalid_authority_is_replaced_in_each_encoding() {
        let coded_name = [&[0x40], &huffman(b":authority")[..]].concat();
        let after_others = b"\x3f\xe1\x1f\xbe\x44\x02/k\x41";
        for name in [&b"\x41"[..], b"\x01", b"\x11", b"\x00\x0a:authority", &coded_name, after_others] {
            for value in ["a:1,b:2", "#initially=[a:1;b:2]", "http://a:1", "tmp%2Fetcd.sock", "/tmp/etcd.sock"] {
                let expected = headers(&[name, &[value.len() as u8], &vec![b'_'; value.len()], b"\x86"].concat());
                for literal in [[&[value.len() as u8], value.as_bytes()].concat(), huffman(value.as_bytes())] {
                    assert_eq!(filtered(&headers(&[name, &literal, b"\x86"].concat())), expected, "{value}");
                }
            }
        }
    }

    #[test]
    fn long_authority_keeps_its_length() {
        for (prefix, length) in [(&b"\x41\x7e"[..], 126), (b"\x41\x7f\x00", 127), (b"\x41\x7f\x80\x01", 255)] {
            let request = |byte| headers(&[prefix, &vec![byte; length]].concat());
            assert_eq!(filtered(&request(b'/')), request(b'_'));
        }
    }

    #[test]
    fn empty_authority_is_replaced_outside_the_table() {
        for fields in [&b"\x83\x81\x86"[..], b"\x83\x01\x00\x86"] {
            assert_eq!(filtered(&headers(fields)), headers(b"\x83\x01\x01_\x86"));
        }
    }

    #[test]
    fn split_and_padded_block_becomes_one_frame() {
        let end_stream = 0x1;
        let priority = b"\0\0\0\0\x10";
        for at in 0..=INVALID.len() {
            let first = [&[2], &priority[..], &INVALID[..at], &[0, 0]].concat();
            let frames = [
                frame(HEADERS, end_stream | PADDED | PRIORITY, &first),
                frame(CONTINUATION, 0, b""),
                frame(CONTINUATION, END_HEADERS, &INVALID[at..]),
            ];
            let expected = frame(HEADERS, end_stream | PRIORITY | END_HEADERS, &[priority, REPLACED].concat());
            assert_eq!(filtered(&frames.concat()), expected);
        }
    }

    /// The body looks like a header block, and the second request refers to the dynamic table.
    #[test]
    fn later_requests_are_filtered_too() {
        let body = frame(0, 0, &headers(INVALID).repeat(500));
        let frames = |fields| [headers(fields), body.clone(), headers(b"\x83\xbe\x86"), headers(fields)].concat();
        assert_eq!(filtered(&frames(INVALID)), frames(REPLACED));
    }

    #[test]
    fn valid_first_request_turns_the_filter_off() {
        let frames = [headers(b"\x83\x41\x03a:1\x86"), headers(INVALID)].concat();
        assert_eq!(filtered(&frames), frames);
    }

    #[test]
    fn malformed_or_large_block_passes_unchanged() {
        let open = frame(HEADERS, 0, INVALID);
        let end = frame(CONTINUATION, END_HEADERS, b"");
        for frames in [
            headers(&INVALID[..5]),
            headers(INVALID)[..12].to_vec(),
            headers(b"\x41\xff\xff\xff\xff\xff\xff"),
            headers(b"\x41\x84\xff\xff\xff\xff"),
            headers(b"\x41\x00"),
            frame(HEADERS, END_HEADERS | PADDED, INVALID),
            frame(HEADERS, END_HEADERS | PRIORITY, b"\x81"),
            [&open[..], &frame(0, END_HEADERS, b"")].concat(),
            [&open[..], &frame(CONTINUATION, 0, b"").repeat(BLOCK_FRAMES_MAX), &end].concat(),
            [&open[..], &frame(CONTINUATION, 0, &[0x86; 10_000]).repeat(10), &end].concat(),
        ] {
            assert_eq!(filtered(&frames), frames);
        }
    }

    proptest! {
        #[test]
        fn any_block_leaves_the_next_frame_intact(flags: u8, fields in vec(any::<u8>(), 0..40)) {
            let data = frame(0, 0, b"body");
            let frames = [headers(INVALID), frame(HEADERS, flags, &fields), data.clone()].concat();
            prop_assert!(filtered(&frames).ends_with(&data));
        }

        #[test]
        fn any_huffman_code_decodes_without_panic(code in vec(any::<u8>(), 0..40)) {
            replace_authority(&[&[0x41, 0x80 | code.len() as u8], &code[..]].concat());
        }

        #[test]
        fn huffman_value_keeps_its_decoded_length(value in "/[ -~]{0,40}") {
            let replaced = replace_authority(&[&[0x41], &huffman(value.as_bytes())[..]].concat());
            prop_assert_eq!(replaced, Some([&[0x41], &placeholder(value.len())[..]].concat()));
        }
    }
}
