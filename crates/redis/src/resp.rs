//! The Redis serialization protocol, RESP2 and RESP3: reads commands and writes replies.
//!
//! A command is an array of bulk strings, or an inline command: a line of words, as typed into
//! `nc`. The reader limits every length before it uses it.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};

use super::inline;

/// Maximum size of a command with all its arguments. It exceeds any command that the store accepts.
pub const COMMAND_BYTES_MAX: usize = 5 << 20;

/// Maximum number of arguments in a command. This allows a `DEL` of over 100,000 keys.
const ARGUMENTS_MAX: usize = 1 << 17;

/// Maximum length of an inline command. The header of an array or a string is much shorter.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The first bytes of a request over HTTPS.
const TLS_HANDSHAKE: &[u8] = b"\x16\x03";

/// What the buffer begins with.
#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    /// A command, which was taken from the buffer. It has at least one argument, which is its name.
    Command(Vec<Bytes>),
    /// Only a part of a command. The whole one has at least this many bytes.
    Partial(usize),
}

/// Why the input cannot be a command. The connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadInput {
    #[error("Protocol error: {0}")]
    Malformed(&'static str),
    #[error("the command exceeds {} MiB or {ARGUMENTS_MAX} arguments; split it", COMMAND_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the inline command exceeds {} KiB; send it as an array", LINE_BYTES_MAX >> 10)]
    LineTooLong,
    /// An HTTP request. A malicious web page can make a browser send one with commands in its body.
    #[error("this port speaks the Redis protocol, not HTTP")]
    Http,
}

impl BadInput {
    pub fn reply(self) -> Frame {
        match self {
            BadInput::TooLarge | BadInput::LineTooLong => Frame::unsupported(self.to_string()),
            BadInput::Malformed(_) | BadInput::Http => Frame::error(self.to_string()),
        }
    }
}

/// Takes commands from a buffer. It remembers how far it has checked a partial command, so the work
/// stays linear however the bytes arrive.
#[derive(Debug, Default)]
pub struct Parser {
    /// The length of the part that has been checked.
    checked: usize,
    /// The number of bulk strings after the checked part, if the command is an array.
    strings_left: usize,
}

impl Parser {
    /// Takes the next command. Between calls, the buffer may only grow at its end.
    pub fn read_command(&mut self, buffer: &mut BytesMut) -> Result<Input, BadInput> {
        loop {
            let input = match buffer.first() {
                None => Input::Partial(1),
                Some(b'*') => self.read_array(buffer)?,
                Some(_) => self.read_words(buffer)?,
            };
            let Input::Command(arguments) = &input else { return Ok(input) };
            *self = Parser::default();
            // An empty line or an empty array is skipped.
            if !arguments.is_empty() {
                return Ok(input);
            }
        }
    }

    /// Estimates the number of arguments in the first `bytes_max` bytes of the buffer, without
    /// allocating. Returns 0 inside a partial command, so that the work stays linear.
    pub fn estimate_arguments(&self, buffer: &[u8], bytes_max: usize) -> usize {
        if self.checked > 0 {
            return 0;
        }
        buffer.windows(2).take(bytes_max).filter(|pair| pair == b"\n$").count()
    }

    fn read_array(&mut self, buffer: &mut BytesMut) -> Result<Input, BadInput> {
        // First continue a partial command where the last call has stopped. Once it is complete,
        // parse it again from its start. Keeping the ranges in between would take memory that no
        // account is charged for.
        if let Some(needed) = self.check_strings(buffer, drop)? {
            return Ok(Input::Partial(needed));
        }

        let Some((count, start)) = header(buffer, 0, b'*')? else { return Ok(Input::Partial(buffer.len() + 1)) };
        if count > ARGUMENTS_MAX {
            return Err(BadInput::TooLarge);
        }
        *self = Parser { checked: start, strings_left: count };
        let mut ranges = Vec::with_capacity(count.min(64));
        if let Some(needed) = self.check_strings(buffer, |range| ranges.push(range))? {
            return Ok(Input::Partial(needed));
        }
        let taken = buffer.split_to(self.checked).freeze();
        Ok(Input::Command(ranges.into_iter().map(|range| taken.slice(range)).collect()))
    }

    /// Passes the remaining strings to `found`. If one is incomplete, returns the length that the
    /// buffer needs.
    fn check_strings(&mut self, buffer: &[u8], mut found: impl FnMut(Range<usize>)) -> Result<Option<usize>, BadInput> {
        while self.strings_left > 0 {
            let Some((len, start)) = header(buffer, self.checked, b'$')? else { return Ok(Some(buffer.len() + 1)) };
            let end = start + len;
            if end > COMMAND_BYTES_MAX {
                return Err(BadInput::TooLarge);
            }
            match buffer.get(end..end + 2) {
                None => return Ok(Some(end + 2)),
                Some(b"\r\n") => found(start..end),
                Some(_) => return Err(BadInput::Malformed("a bulk string is longer than its declared length")),
            }
            self.checked = end + 2;
            self.strings_left -= 1;
        }
        Ok(None)
    }

    /// Takes a line of words.
    fn read_words(&mut self, buffer: &mut BytesMut) -> Result<Input, BadInput> {
        let available = buffer.len().min(LINE_BYTES_MAX);
        let Some(end) = (self.checked..available).find(|at| buffer[*at] == b'\n') else {
            self.checked = available;
            if available == LINE_BYTES_MAX {
                return Err(BadInput::LineTooLong);
            }
            return Ok(Input::Partial(available + 1));
        };

        let line = buffer.split_to(end).freeze();
        buffer.advance(1);
        let names_host = line.get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"Host:"));
        // A quoted value may contain a request line, but then the line does not end with its version.
        let is_request_line = matches!(line.trim_ascii_end(), [.., b' ', b'H', b'T', b'T', b'P', b'/', _, b'.', _]);
        if names_host || is_request_line || line.starts_with(TLS_HANDSHAKE) {
            return Err(BadInput::Http);
        }
        inline::split(&line).map(Input::Command).ok_or(BadInput::Malformed("unbalanced quotes in request"))
    }
}

/// Reads a line such as `*3` or `$5` at the offset `at`. Returns its number and the offset after
/// the line, or `None` if more bytes are needed.
fn header(buffer: &[u8], at: usize, type_byte: u8) -> Result<Option<(usize, usize)>, BadInput> {
    const DIGITS_MAX: usize = 10;
    let Some((first, rest)) = buffer.get(at..).and_then(<[u8]>::split_first) else { return Ok(None) };
    if *first != type_byte {
        return Err(BadInput::Malformed("an argument is not a bulk string"));
    }
    let digits = rest.iter().take(DIGITS_MAX + 1).take_while(|byte| byte.is_ascii_digit()).count();
    match rest.get(digits..digits + 2) {
        Some(b"\r\n") if (1..=DIGITS_MAX).contains(&digits) => {
            let number = std::str::from_utf8(&rest[..digits]).expect("digits are ASCII").parse();
            Ok(Some((number.map_err(|_| BadInput::Malformed("invalid length"))?, at + 1 + digits + 2)))
        }
        Some(_) => Err(BadInput::Malformed("invalid length")),
        // The buffer ends inside the line, which is valid so far.
        None if digits <= DIGITS_MAX && rest[digits..].iter().all(|byte| *byte == b'\r') => Ok(None),
        None => Err(BadInput::Malformed("invalid length")),
    }
}

/// The protocol version that a client has chosen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RespVersion {
    #[default]
    Resp2,
    Resp3,
}

impl RespVersion {
    /// Returns the number by which `HELLO` names the protocol.
    pub fn version(self) -> i64 {
        match self {
            RespVersion::Resp2 => 2,
            RespVersion::Resp3 => 3,
        }
    }
}

/// The kind of an error reply. It tells the client whether a retry is safe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    /// Only for a command that Redis would reject, too.
    Err,
    ExecAbort,
    NoAuth,
    NoPerm,
    NoProto,
    NoScript,
    NotBusy,
    Oom,
    /// A deletion that is too large for the memory. Clients see `Oom`, but the request is at fault.
    OomDeletion,
    TryAgain,
    Unknown,
    /// A feature that raftkv lacks, or a limit that Redis does not have. With `Err`, phpredis would
    /// return `false` instead of throwing, and applications would lose writes without a trace.
    Unsupported,
    WrongPass,
    /// A script's own error. Its text has whatever prefix the script has chosen.
    Script,
}

impl ErrorCode {
    pub fn reply(self, text: impl Into<String>) -> Frame {
        Frame::Error(self, text.into())
    }

    pub fn prefix(self) -> &'static str {
        match self {
            ErrorCode::Err => "ERR ",
            ErrorCode::ExecAbort => "EXECABORT ",
            ErrorCode::NoAuth => "NOAUTH ",
            ErrorCode::NoPerm => "NOPERM ",
            ErrorCode::NoProto => "NOPROTO ",
            ErrorCode::NoScript => "NOSCRIPT ",
            ErrorCode::NotBusy => "NOTBUSY ",
            ErrorCode::Oom | ErrorCode::OomDeletion => "OOM command not allowed when used memory > 'maxmemory'. ",
            ErrorCode::TryAgain => "TRYAGAIN ",
            ErrorCode::Unknown => "UNKNOWN ",
            ErrorCode::Unsupported => "UNSUPPORTED ",
            ErrorCode::WrongPass => "WRONGPASS ",
            ErrorCode::Script => "",
        }
    }
}

/// A reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A short text without a line break, such as `OK`.
    Simple(&'static str),
    /// Like `Simple`, from a script.
    Status(String),
    /// The text follows the prefix of the code.
    Error(ErrorCode, String),
    Integer(i64),
    Bulk(Bytes),
    Nil,
    /// The reply of a transaction that was not run.
    NilArray,
    Array(Vec<Frame>),
    /// An array of keys and values, one after the other, in RESP2.
    Map(Vec<(Frame, Frame)>),
    /// A message to a subscriber. It is an array in RESP2.
    Push(Vec<Frame>),
    /// Several replies, one after the other.
    Sequence(Vec<Frame>),
}

impl Frame {
    pub const OK: Frame = Frame::Simple("OK");

    pub fn text(text: impl Into<String>) -> Self {
        Frame::Bulk(text.into().into())
    }

    pub fn error(text: impl Into<String>) -> Self {
        ErrorCode::Err.reply(text)
    }

    pub fn unsupported(text: impl Into<String>) -> Self {
        ErrorCode::Unsupported.reply(text)
    }

    /// Returns an error reply as `Err`, and any other as `Ok`.
    pub fn into_result(self) -> Result<Frame, Frame> {
        if let Frame::Error(..) = self { Err(self) } else { Ok(self) }
    }

    /// Returns the approximate memory usage.
    pub fn memory_bytes(&self) -> usize {
        let heap_bytes = match self {
            Frame::Status(text) | Frame::Error(_, text) => text.len(),
            Frame::Bulk(bytes) => bytes.len(),
            Frame::Array(frames) => frames.iter().map(Frame::memory_bytes).sum(),
            Frame::Map(pairs) => pairs.iter().map(|(key, value)| key.memory_bytes() + value.memory_bytes()).sum(),
            Frame::Simple(_) | Frame::Integer(_) | Frame::Nil | Frame::NilArray => 0,
            // Only the replies of scripts are measured, and they never have these.
            Frame::Push(_) | Frame::Sequence(_) => 0,
        };
        size_of::<Frame>() + heap_bytes
    }

    pub fn write(&self, protocol: RespVersion, replies: &mut Replies) {
        let out = &mut replies.last;
        match self {
            Frame::Simple(text) => line(out, b'+', text),
            // A line break would end the reply too early.
            Frame::Status(text) => line(out, b'+', &text.replace(['\r', '\n'], " ")),
            Frame::Error(code, text) => line(out, b'-', &format!("{}{text}", code.prefix()).replace(['\r', '\n'], " ")),
            Frame::Integer(number) => line(out, b':', itoa::Buffer::new().format(*number)),
            Frame::Bulk(bytes) => {
                line(out, b'$', itoa::Buffer::new().format(bytes.len()));
                replies.push(bytes);
                replies.last.extend_from_slice(b"\r\n");
            }
            Frame::Nil | Frame::NilArray if protocol == RespVersion::Resp3 => out.extend_from_slice(b"_\r\n"),
            Frame::Nil => out.extend_from_slice(b"$-1\r\n"),
            Frame::NilArray => out.extend_from_slice(b"*-1\r\n"),
            Frame::Sequence(frames) => frames.iter().for_each(|frame| frame.write(protocol, replies)),
            Frame::Array(frames) | Frame::Push(frames) => {
                let is_push = matches!(self, Frame::Push(_)) && protocol == RespVersion::Resp3;
                line(out, if is_push { b'>' } else { b'*' }, itoa::Buffer::new().format(frames.len()));
                frames.iter().for_each(|frame| frame.write(protocol, replies));
            }
            Frame::Map(pairs) => {
                let (type_byte, len) = match protocol {
                    RespVersion::Resp2 => (b'*', 2 * pairs.len()),
                    RespVersion::Resp3 => (b'%', pairs.len()),
                };
                line(out, type_byte, itoa::Buffer::new().format(len));
                for (key, value) in pairs {
                    key.write(protocol, replies);
                    value.write(protocol, replies);
                }
            }
        }
    }
}

/// Encoded replies. They share large values with the store.
#[derive(Debug, Default)]
pub struct Replies {
    /// The finished chunks.
    earlier: Vec<Bytes>,
    earlier_bytes: usize,
    /// The chunk that is being written.
    last: Vec<u8>,
}

impl Replies {
    /// A value that would fill `last` to this size ends that chunk. The value then becomes a chunk
    /// of its own, without a copy.
    const CHUNK_BYTES: usize = 64 << 10;

    pub fn len(&self) -> usize {
        self.earlier_bytes + self.last.len()
    }

    pub fn chunks(&self) -> impl Iterator<Item = &[u8]> {
        self.earlier.iter().map(|chunk| &chunk[..]).chain([&self.last[..]])
    }

    fn push(&mut self, value: &Bytes) {
        if self.last.len() + value.len() < Self::CHUNK_BYTES {
            return self.last.extend_from_slice(value);
        }
        self.earlier_bytes += self.last.len() + value.len();
        self.earlier.extend([std::mem::take(&mut self.last).into(), value.clone()]);
    }
}

fn line(out: &mut Vec<u8>, type_byte: u8, text: &str) {
    out.push(type_byte);
    out.extend_from_slice(text.as_bytes());
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the commands in the input, however its bytes arrive.
    fn read_all(parts: &[&[u8]]) -> Result<Vec<Vec<Bytes>>, BadInput> {
        let mut buffer = BytesMut::new();
        let mut commands = Vec::new();
        let mut parser = Parser::default();
        for part in parts {
            buffer.extend_from_slice(part);
            while let Input::Command(command) = parser.read_command(&mut buffer)? {
                commands.push(command);
            }
        }
        Ok(commands)
    }

    #[test]
    fn arguments_are_counted_before_they_are_parsed() {
        let command = encode(&vec![b"k".to_vec(); 431]);
        let mut parser = Parser::default();
        assert_eq!([4096, 700].map(|bytes_max| parser.estimate_arguments(&command, bytes_max)), [431, 100]);
        parser.read_command(&mut BytesMut::from(&command[..700])).unwrap();
        assert_eq!(parser.estimate_arguments(&command, 4096), 0);
    }

    fn encode(arguments: &[Vec<u8>]) -> Vec<u8> {
        let mut out = Replies::default();
        let arguments = arguments.iter().map(|argument| Frame::Bulk(argument.clone().into()));
        Frame::Array(arguments.collect()).write(RespVersion::Resp2, &mut out);
        out.to_vec()
    }

    proptest! {
        #[test]
        fn commands_are_read_in_any_chunks(
            commands in prop::collection::vec(
                prop::collection::vec(prop::collection::vec(any::<u8>(), 0..9), 1..4),
                1..5,
            ),
            cut in any::<prop::sample::Index>(),
        ) {
            let bytes: Vec<u8> = commands.iter().flat_map(|command| encode(command)).collect();
            let (one, other) = bytes.split_at(cut.index(bytes.len() + 1));
            let whole = read_all(&[&bytes]).unwrap();
            prop_assert_eq!(&read_all(&[one, other]).unwrap(), &whole);
            let each: Vec<&[u8]> = bytes.chunks(1).collect();
            prop_assert_eq!(&read_all(&each).unwrap(), &whole);
            prop_assert_eq!(
                whole,
                commands
                    .iter()
                    .map(|command| command.iter().map(|word| Bytes::from(word.clone())).collect::<Vec<_>>())
                    .collect::<Vec<_>>()
            );
        }
    }

    /// A parser that started over would notice the damage to the part that it has checked.
    #[test]
    fn partial_command_is_not_parsed_again() {
        for (partial, damage) in [("*3\r\n$1\r\na\r\n$1\r\nb\r\n$", b'x'), ("GET a key", b'\n')] {
            let mut parser = Parser::default();
            let mut buffer = BytesMut::from(partial);
            assert_eq!(parser.read_command(&mut buffer), Ok(Input::Partial(partial.len() + 1)));
            buffer[4] = damage;
            buffer.extend_from_slice(b"1");
            assert_eq!(parser.read_command(&mut buffer), Ok(Input::Partial(partial.len() + 2)));
        }
    }

    #[test]
    fn inline_commands_are_parsed() {
        let read = read_all(&[b"\r\n  set  a\tb \r\nPING\n"]).unwrap();
        assert_eq!(read, [vec![&b"set"[..], b"a", b"b"], vec![b"PING"]]);
    }

    #[test]
    fn impossible_input_is_rejected() {
        let rejected = |bytes: &[u8]| read_all(&[bytes]).unwrap_err();
        assert_eq!(rejected(b"GET / HTTP/1.1\r\n"), BadInput::Http);
        assert_eq!(rejected(b"POST / HTTP/1.1\r\nHost: a\r\n\r\nSET a b\r\n"), BadInput::Http);
        assert_eq!(rejected(b"*999999\r\n"), BadInput::TooLarge);
        assert_eq!(rejected(b"*1\r\n$6000000\r\n"), BadInput::TooLarge);
        assert_eq!(rejected(&[b'x'; LINE_BYTES_MAX]), BadInput::LineTooLong);
        for malformed in [&b"*x\r\n"[..], b"*99999999999\r\n", b"*1\r\n:1\r\n", b"*1\r\n$-1\r\n", b"*1\r\n$1\r\nabc"] {
            assert!(matches!(rejected(malformed), BadInput::Malformed(_)), "{malformed:?}");
        }
    }

    #[test]
    fn replies_follow_the_version() {
        let write = |frame: &Frame, protocol| {
            let mut out = Replies::default();
            frame.write(protocol, &mut out);
            String::from_utf8(out.to_vec()).unwrap()
        };
        let map = Frame::Map(vec![(Frame::text("a"), Frame::Nil)]);
        assert_eq!(write(&map, RespVersion::Resp2), "*2\r\n$1\r\na\r\n$-1\r\n");
        assert_eq!(write(&map, RespVersion::Resp3), "%1\r\n$1\r\na\r\n_\r\n");
        assert_eq!(write(&Frame::error("a\r\nb"), RespVersion::Resp2), "-ERR a  b\r\n");
    }
}
