//! A parser for HTTP/1.1 responses, which can arrive pipelined or fragmented. It does not trust the
//! server: invalid input is an error, never a panic.

use super::Protocol;
use super::source::OperationKind;
use super::stats::{Outcome, RequestError, Success};

/// raftkv sends about 12 headers.
const HEADERS_MAX: usize = 64;
/// A value of 4 MiB and its headers fit.
pub const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A complete response at the start of a buffer.
#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    /// Whether the server closes the connection after this response.
    pub closes_connection: bool,
    /// Head and body, in bytes.
    pub length: usize,
}

impl Response {
    /// Parses the response at the start of `input`. Returns `None` if more input is needed.
    pub fn parse(input: &[u8]) -> Result<Option<Self>, RequestError> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let head_length = match head.parse(input) {
            Ok(httparse::Status::Complete(length)) => length,
            Ok(httparse::Status::Partial) if input.len() < RESPONSE_BYTES_MAX => return Ok(None),
            Ok(httparse::Status::Partial) | Err(_) => return Err(RequestError::Malformed),
        };
        let status = head.code.ok_or(RequestError::Malformed)?;

        let mut content_length = None;
        let mut chunked = false;
        // An HTTP/1.0 server closes the connection by default.
        let mut closes_connection = head.version == Some(0);
        for header in head.headers.iter() {
            if header.name.eq_ignore_ascii_case("content-length") {
                content_length = Some(parse_decimal(header.value).ok_or(RequestError::Malformed)?);
            } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                chunked = header.value.eq_ignore_ascii_case(b"chunked");
            } else if header.name.eq_ignore_ascii_case("connection") {
                closes_connection |= header.value.eq_ignore_ascii_case(b"close");
            }
        }

        let body = &input[head_length..];
        let body_length = match (status, content_length) {
            (100..200 | 204 | 304, _) => Some(0),
            _ if chunked => chunked_length(body)?,
            (_, Some(length)) if length <= RESPONSE_BYTES_MAX => (body.len() >= length).then_some(length),
            // Too large, or a body that ends with the connection, which no supported server sends.
            (_, Some(_) | None) => return Err(RequestError::Malformed),
        };
        let Some(body_length) = body_length else { return Ok(None) };
        Ok(Some(Response { status, closes_connection, length: head_length + body_length }))
    }

    /// Returns the outcome of the operation that this response is for.
    pub fn outcome(&self, protocol: Protocol, kind: OperationKind) -> Outcome {
        use OperationKind::{Read, Write};
        match (protocol, kind, self.status) {
            (Protocol::Http, Write, 204) | (Protocol::Plain, Write, 200..300) => Ok(Success::Written),
            (Protocol::Http, Read, 200) | (Protocol::Plain, Read, 200..300) => Ok(Success::Found),
            (Protocol::Http, Read, 404) => Ok(Success::NotFound),
            (_, _, status) => Err(RequestError::Status(status)),
        }
    }
}

/// Returns the length of a chunked body, or `None` if more input is needed.
fn chunked_length(body: &[u8]) -> Result<Option<usize>, RequestError> {
    let mut chunk_start = 0;
    loop {
        let (data_start, size) = match httparse::parse_chunk_size(&body[chunk_start..]) {
            Ok(httparse::Status::Complete(chunk)) => chunk,
            Ok(httparse::Status::Partial) if body.len() < RESPONSE_BYTES_MAX => return Ok(None),
            Ok(httparse::Status::Partial) | Err(_) => return Err(RequestError::Malformed),
        };
        if size > RESPONSE_BYTES_MAX as u64 {
            return Err(RequestError::Malformed);
        }
        // An empty chunk ends the body. No supported server sends trailers after it.
        let data_end = chunk_start + data_start + size as usize;
        match body.get(data_end..data_end + 2) {
            None if data_end > RESPONSE_BYTES_MAX => return Err(RequestError::Malformed),
            None => return Ok(None),
            Some(b"\r\n") if size == 0 => return Ok(Some(data_end + 2)),
            Some(b"\r\n") => chunk_start = data_end + 2,
            Some(_) => return Err(RequestError::Malformed),
        }
    }
}

fn parse_decimal(text: &[u8]) -> Option<usize> {
    if !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITTEN: &[u8] = b"HTTP/1.1 204 No Content\r\nx-raft-index: 7\r\n\r\n";
    const FOUND: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
    const CHUNKED: &[u8] =
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n6;x=y\r\n{\"kvs\"\r\n1\r\n:\r\n0\r\n\r\n";

    #[test]
    fn pipelined_responses_parse_byte_by_byte() {
        let all = [WRITTEN, FOUND, CHUNKED, WRITTEN].concat();
        let mut input = Vec::new();
        let mut parsed = Vec::new();
        for byte in all {
            input.push(byte);
            while let Some(response) = Response::parse(&input).unwrap() {
                parsed.push((response.status, response.length, response.closes_connection));
                input.drain(..response.length);
            }
        }
        assert_eq!(input, b"");
        assert_eq!(
            parsed,
            [
                (204, WRITTEN.len(), false),
                (200, FOUND.len(), false),
                (200, CHUNKED.len(), true),
                (204, WRITTEN.len(), false)
            ]
        );
    }

    #[test]
    fn invalid_response_is_malformed() {
        for text in [
            "SSH-2.0-OpenSSH\r\n",
            "HTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 99999999999999999999\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nabc",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\n",
        ] {
            assert_eq!(Response::parse(text.as_bytes()), Err(RequestError::Malformed), "{text}");
        }
    }

    #[test]
    fn endless_response_is_malformed() {
        let endless = |start: &str| [start.as_bytes(), &vec![b'x'; RESPONSE_BYTES_MAX]].concat();
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        for start in ["HTTP/1.1 200 OK\r\nA: ".to_owned(), format!("{head}1;"), format!("{head}1\r\na\r\n2;")] {
            assert_eq!(Response::parse(&endless(&start)), Err(RequestError::Malformed), "{start}");
            assert_eq!(Response::parse(&endless(&start)[..1000]), Ok(None), "{start}");
        }
    }

    #[test]
    fn outcome_depends_on_the_protocol() {
        use OperationKind::{Read, Write};
        let outcome =
            |protocol, kind, status| Response { status, closes_connection: false, length: 0 }.outcome(protocol, kind);
        assert_eq!(outcome(Protocol::Http, Write, 204), Ok(Success::Written));
        assert_eq!(outcome(Protocol::Http, Write, 200), Err(RequestError::Status(200)));
        assert_eq!(outcome(Protocol::Http, Write, 404), Err(RequestError::Status(404)));
        assert_eq!(outcome(Protocol::Http, Read, 404), Ok(Success::NotFound));
        assert_eq!(outcome(Protocol::Plain, Read, 404), Err(RequestError::Status(404)));
        assert_eq!(outcome(Protocol::Plain, Write, 201), Ok(Success::Written));
    }
}
