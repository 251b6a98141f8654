//! Starts members with a Redis port, and sends commands to it.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use redis::{Value, from_redis_value};

use crate::harness::{Cluster, DEADLINE, free_port};

/// Starts members that serve Redis clients, and returns the ports.
pub fn start(count: usize) -> (Cluster, Vec<u16>) {
    start_with_flags(count, &[])
}

pub fn start_with_flags(count: usize, flags: &[&str]) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::new(count);
    let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
    for (node, port) in cluster.nodes.iter_mut().zip(&ports) {
        node.set_flags(&[flags, &["--listen-redis", &format!("127.0.0.1:{port}")]].concat());
    }
    cluster.start_all();
    (cluster, ports)
}

pub fn connect(port: u16) -> redis::Connection {
    let connection = redis::Client::open(format!("redis://127.0.0.1:{port}/")).unwrap().get_connection().unwrap();
    connection.set_read_timeout(Some(DEADLINE)).unwrap();
    connection
}

/// Returns lines as inline commands. It quotes the words that contain `'`, as Lua scripts do.
pub fn inline(lines: &str) -> String {
    let quote = |word: &str| if word.contains('\'') { format!("\"{word}\"") } else { word.to_owned() };
    lines.lines().map(|line| Vec::from_iter(line.split(' ').map(quote)).join(" ") + "\r\n").collect()
}

/// Sends inline commands in one write, and returns one line of reply per command.
pub fn pipeline(port: u16, commands: &[&str]) -> Vec<String> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket.write_all(inline(&commands.join("\r\n")).as_bytes()).unwrap();
    BufReader::new(socket).lines().take(commands.len()).map(Result::unwrap).collect()
}

/// Sends commands in one pipeline. Each reply must start with the expected text.
pub fn check(port: u16, steps: &[(&str, &str)]) {
    let commands: Vec<_> = steps.iter().map(|(command, _)| *command).collect();
    let replies = pipeline(port, &commands);
    assert_eq!(replies.len(), steps.len(), "the connection closed after {:?}", replies.last());
    for ((command, expected), reply) in steps.iter().zip(replies) {
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}

/// Formats a reply as one line, such as `[OK nil 1]`.
fn show(reply: redis::RedisResult<Value>) -> String {
    match reply {
        Ok(Value::Nil) => "nil".to_owned(),
        Ok(Value::Okay) => "OK".to_owned(),
        Ok(Value::Int(number)) => number.to_string(),
        Ok(Value::Array(replies)) => {
            let replies: Vec<String> = replies.into_iter().map(|reply| show(Ok(reply))).collect();
            format!("[{}]", replies.join(" "))
        }
        Ok(other) => match from_redis_value::<String>(other).unwrap() {
            text if text.is_empty() => "''".to_owned(),
            text => text,
        },
        Err(_) => "error".to_owned(),
    }
}

/// Sends a command and returns the formatted reply.
pub fn query(connection: &mut redis::Connection, line: &str) -> String {
    let mut command = redis::Cmd::new();
    for word in line.split(' ') {
        command.arg(word);
    }
    show(command.query(connection))
}
