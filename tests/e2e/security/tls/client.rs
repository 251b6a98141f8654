//! A small HTTPS client whose connections a test can keep open.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use raftkv_tls::{ClientConfig, ClientSettings};
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;

use crate::harness::{DEADLINE, Node, wait_for_or};

#[derive(Clone)]
pub struct Https {
    pub config: Arc<ClientConfig>,
    /// The host that the server's certificate must name.
    pub host: &'static str,
}

impl Https {
    pub fn new(settings: ClientSettings) -> Self {
        Https { config: Arc::new(settings.config().unwrap()), host: "127.0.0.1" }
    }

    /// Connects to a port on loopback. The handshake is part of the first request.
    pub fn connect(&self, port: u16) -> io::Result<Session> {
        let socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(DEADLINE))?;
        let tls = ClientConnection::new(self.config.clone(), raftkv_tls::server_name(self.host).unwrap()).unwrap();
        Ok(Session(BufReader::new(StreamOwned::new(tls, socket))))
    }

    /// Sends one request on a new connection. Returns the status and the body.
    pub fn request(&self, port: u16, line: &str, body: &str) -> Result<(u16, String), String> {
        self.connect(port).map_err(|error| error.to_string())?.request(line, body)
    }

    /// Repeats a request until it gets this status. Returns the body.
    pub fn until(&self, node: &Node, line: &str, body: &str, status: u16) -> String {
        let attempt = || self.request(node.port, line, body);
        let what = || format!("{line} at node {}: {:?}\n{}", node.id, attempt(), node.log());
        wait_for_or(what, || attempt().ok().filter(|response| response.0 == status)).1
    }

    pub fn wait_ready(&self, node: &Node) {
        self.until(node, "GET /readyz", "", 200);
    }

    pub fn put(&self, node: &Node, key: &str, value: &str) {
        self.until(node, &format!("PUT /{key}"), value, 204);
    }

    pub fn get(&self, node: &Node, path: &str) -> String {
        self.until(node, &format!("GET /{path}"), "", 200)
    }

    /// Returns one field of each member.
    pub fn members(&self, node: &Node, field: &str) -> Vec<Value> {
        let list: Value = serde_json::from_str(&self.get(node, "v1/members")).unwrap();
        list["members"].as_array().unwrap().iter().map(|member| member[field].clone()).collect()
    }

    /// Returns the value of the metric with this name and these labels.
    pub fn metric(&self, node: &Node, name: &str) -> Option<u64> {
        self.get(node, "metrics").lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }
}

/// An open connection.
pub struct Session(pub BufReader<StreamOwned<ClientConnection, TcpStream>>);

impl Session {
    /// Sends a request such as `GET /key`. An error explains what is wrong with TLS.
    pub fn request(&mut self, line: &str, body: &str) -> Result<(u16, String), String> {
        self.exchange(line, body).map_err(|error| raftkv_tls::explain(&error).unwrap_or_else(|| error.to_string()))
    }

    fn exchange(&mut self, line: &str, body: &str) -> io::Result<(u16, String)> {
        let request = format!("{line} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        self.0.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.0.read_line(&mut head)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        // Only the client port capitalizes its header names.
        let head = head.to_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        self.0.read_exact(&mut body)?;
        Ok((head[9..12].parse().unwrap(), String::from_utf8(body).unwrap()))
    }
}
