//! Tests inline commands, as `redis-cli --pipe` sends the lines of a text file.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::start_redis_server;
use crate::harness::DEADLINE;
use crate::redis_port::{connect, query, start};
use crate::requirements::require_program;

/// Sends lines unchanged, and returns the replies up to the one to `QUIT` or to a protocol error.
fn replies(port: u16, lines: &str) -> String {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.write_all(format!("{lines}\r\nQUIT\r\n").as_bytes()).unwrap();
    let mut replies = Vec::new();
    socket.read_to_end(&mut replies).unwrap();
    replies.escape_ascii().to_string()
}

#[test]
fn text_file_is_loaded_without_its_quotes() {
    let (_cluster, ports) = start(1);
    let file = r#"
        SET "color" blue
        SET limits '{"max": 1}'
        SET note ""
        SET request "GET / HTTP/1.1"
        SET broken "a
        SET later 1"#;
    let expected = r"+OK\r\n".repeat(4) + r"-ERR Protocol error: unbalanced quotes in request\r\n";
    assert_eq!(replies(ports[0], file), expected);
    let values = query(&mut connect(ports[0]), "MGET color limits note request broken later");
    assert_eq!(values, r#"[blue {"max": 1} '' GET / HTTP/1.1 nil nil]"#);
}

#[test]
fn random_lines_are_split_as_in_redis_server() {
    if !require_program("redis-server") {
        return;
    }
    let ((_redis, port), (_cluster, ports)) = (start_redis_server(), start(1));
    let parts =
        ["\"", "\"", "'", "'", "\\", "\\", "\\x", " ", "\t", "\r", "\x0b", "\x0c", "a", "b", "n", "t", "F", "7"];
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..500 {
        let quote = rng.choice(["", "\"", "'"]).unwrap();
        let text = String::from_iter((0..rng.usize(..7)).map(|_| parts[rng.usize(..parts.len())]));
        let line = format!("ECHO {quote}{text}{quote}");
        assert_eq!(replies(ports[0], &line), replies(port, &line), "{line:?}");
    }
}
