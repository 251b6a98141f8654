//! Properties of the Redis parser, which must hold for any bytes. Only tests and the
//! fuzzer compile this file.

use bytes::{Bytes, BytesMut};

use crate::database::Database;
use crate::resp::{BadInput, Frame, Input, Parser, Replies, RespVersion};
use crate::{commands, glob};

/// Reads `bytes` as commands. They must be the same if the bytes come one by one, and none may
/// cause a panic.
pub fn commands(bytes: &[u8]) {
    let whole = read(&[bytes]);
    let chunks: Vec<&[u8]> = bytes.chunks(1).collect();
    assert_eq!(read(&chunks), whole);
    for arguments in &whole.0 {
        if let Ok(command) = commands::find(arguments) {
            let database = Database::new(true);
            drop(command.step(arguments, database));
            drop(database.select(b"1").map(|database| command.step(arguments, database)));
        }
        if let [pattern, key, ..] = &arguments[..] {
            glob::matches(pattern, key);
        }
    }
}

fn read(chunks: &[&[u8]]) -> (Vec<Vec<Bytes>>, Option<BadInput>) {
    let (mut buffer, mut commands) = (BytesMut::new(), Vec::new());
    let mut parser = Parser::default();
    for chunk in chunks {
        buffer.extend_from_slice(chunk);
        loop {
            match parser.read_command(&mut buffer) {
                Ok(Input::Command(command)) => {
                    assert!(!command.is_empty());
                    commands.push(command);
                }
                Ok(Input::Partial(needed)) => {
                    assert!(needed > buffer.len(), "the reader would wait for bytes that are there");
                    break;
                }
                Err(bad) => return (commands, Some(bad)),
            }
        }
    }
    (commands, None)
}

/// Returns the initial inputs of [`commands()`].
pub fn seeds() -> Vec<Vec<u8>> {
    let command = |text: &str| {
        let words = text.split(' ').map(Frame::text).collect();
        let mut bytes = Replies::default();
        Frame::Array(words).write(RespVersion::Resp2, &mut bytes);
        bytes.to_vec()
    };
    let texts = ["SET k v EX 10 NX GET", "MSET a 1 b 2", "GETRANGE k 0 -1", "h[^a-c]*o h?llo", "EXPIREAT k 9999999999"];
    let mut seeds: Vec<_> = texts.into_iter().map(command).collect();
    seeds.extend([&b"GET k\r\nPING\n"[..], b"GET / HTTP/1.1\r\n", b"*0\r\n*-1\r\n*1\r\n$4\r\nPING\r\n"].map(Vec::from));
    seeds
}

impl Replies {
    pub fn to_vec(&self) -> Vec<u8> {
        self.chunks().flatten().copied().collect()
    }
}
