//! Reads the text that people write: configuration, JSON, secrets, passwords and keys.
//!
//! Text is UTF-8, unless a byte order mark says that it is UTF-16, as PowerShell writes it. Values
//! are not text, and must not be decoded: read them with [`read_limited`].

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::message::has_private_key;

/// The size limit of a text file. A system's CA bundle has less than a quarter of this size.
pub const FILE_BYTES_MAX: u64 = 4 << 20;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Converts a stream to UTF-8 without a byte order mark.
///
/// Invalid UTF-8 passes through unchanged, so that the parser rejects it.
pub fn decode(reader: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(reader)
}

/// Like [`decode`], for a JSON request body. It copies only a body that may have a byte order mark.
pub fn decode_body(body: &[u8]) -> Cow<'_, [u8]> {
    if body.first().is_none_or(u8::is_ascii) {
        return body.into();
    }
    let mut decoded = Vec::new();
    decode(body).read_to_end(&mut decoded).expect("reading from memory cannot fail");
    decoded.into()
}

/// Reads a stream to its end, or fails as soon as it exceeds `bytes_max`, a multiple of 1 MiB.
pub fn read_limited(reader: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    reader.take(bytes_max + 1).read_to_end(&mut content)?;
    if content.len() as u64 > bytes_max {
        return Err(io::Error::new(
            ErrorKind::FileTooLarge,
            format!("it exceeds the limit of {} MiB", bytes_max >> 20),
        ));
    }
    Ok(content)
}

/// Reads and [decodes](decode) a text file of up to [`FILE_BYTES_MAX`]. The result may be invalid
/// UTF-8, which a PEM file can have in its comments.
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path).map_err(|error| {
        if has_private_key(&path.to_string_lossy()) {
            return io::Error::other("this is a private key instead of a file name; save the key in a file");
        }
        error
    })?;
    read_limited(decode(file), FILE_BYTES_MAX)
}

/// Like [`read_file`], but fails unless the whole file is text.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    // UTF-16 without a byte order mark may be valid UTF-8, but it is full of zero bytes.
    let text = String::from_utf8(read_file(path)?).ok().filter(|text| !text.contains('\0'));
    text.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "it is not text in a known encoding; save it as UTF-8"))
}

/// Returns the lines without surrounding white space, for formats with one key per line.
///
/// Also removes the byte order marks that remain inside a file after `cat a b`.
pub fn trimmed_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(|line| line.trim_matches(|c: char| c.is_whitespace() || c == BYTE_ORDER_MARK))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_saved(bytes: &[u8]) -> io::Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_to_string(file.path())
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        for text in ["", "a", "pässword 🔑\r\n"] {
            let marked = format!("\u{feff}{text}");
            let little_endian = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
            let big_endian = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_be_bytes));
            for bytes in [text.as_bytes(), marked.as_bytes(), &little_endian, &big_endian] {
                assert_eq!(read_saved(bytes).unwrap(), text, "{bytes:?}");
                assert_eq!(decode_body(bytes), text.as_bytes());
            }
        }
    }

    #[test]
    fn unknown_encoding_is_rejected() {
        for bytes in [&b"p\xe4ss"[..], b"\xef\xbb\xbfp\xe4ss", b"p\0w\0", b"\xff\xfe\0\0p\0\0\0"] {
            assert!(read_saved(bytes).unwrap_err().to_string().contains("save it as UTF-8"), "{bytes:?}");
        }
    }

    #[test]
    fn endless_file_is_refused_at_the_limit() {
        assert_eq!(read_file(Path::new("/dev/zero")).unwrap_err().to_string(), "it exceeds the limit of 4 MiB");
        assert_eq!(read_limited(io::repeat(1).take(1 << 20), 1 << 20).unwrap().len(), 1 << 20);
    }
}
