//! Clients that send credentials, for each protocol.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::Message;
use raftkv_etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use raftkv_test_support::grpc;
use serde_json::json;

use crate::harness::*;

pub fn encoded(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

#[derive(Debug, Clone)]
pub enum User {
    Anonymous,
    Password(&'static str, &'static str),
    Token(String),
}

#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    ShortPath,
    V1,
    Gateway,
    Grpc,
    Redis,
}

impl Protocol {
    pub const ALL: [Protocol; 5] = [Self::ShortPath, Self::V1, Self::Gateway, Self::Grpc, Self::Redis];
}

/// A user at one member.
#[derive(Debug, Clone)]
pub struct Client {
    pub port: u16,
    pub redis_port: u16,
    pub user: User,
}

impl Client {
    /// Logs in, and returns a client that sends the token.
    pub fn with_token(&self) -> Client {
        let User::Password(user, password) = self.user else { panic!("{:?} has no password", self.user) };
        let issued = self.must("POST", "/v1/auth/tokens", &json!({ "user": user, "password": password }).to_string());
        Client { user: User::Token(issued.json()["token"].as_str().unwrap().to_owned()), ..*self }
    }

    pub fn authorization(&self) -> String {
        match &self.user {
            User::Anonymous => String::new(),
            User::Password(user, password) => format!("Basic {}", encoded(&format!("{user}:{password}"))),
            User::Token(token) => format!("Bearer {token}"),
        }
    }

    pub fn request_with(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let request =
            ureq::http::Request::builder().method(method).uri(format!("http://127.0.0.1:{}{path}", self.port));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let request = request.header("authorization", self.authorization()).body(body).unwrap();
        read_response(agent().run(request).unwrap()).unwrap()
    }

    pub fn request(&self, method: &str, path: &str, body: &str) -> Response {
        self.request_with(method, path, &[], body)
    }

    pub fn must(&self, method: &str, path: &str, body: &str) -> Response {
        let response = self.request(method, path, body);
        assert!(response.status < 300, "{method} {path}: {} {}", response.status, response.text());
        response
    }

    /// Sends a request, and waits for the head of its response.
    pub fn stream(&self, method: &str, path: &str, body: &str) -> Stream {
        let mut stream = self.send(method, path, "", body);
        stream.head = stream.until("\r\n\r\n");
        stream
    }

    /// Sends a request. Each line of `headers` must end with CRLF.
    pub fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> Stream {
        let mut socket = connect(self.port);
        let (authorization, length) = (self.authorization(), body.len());
        let head = format!("host: localhost\r\nauthorization: {authorization}\r\ncontent-length: {length}");
        write!(socket, "{method} {path} HTTP/1.1\r\n{head}\r\n{headers}\r\n{body}").unwrap();
        Stream { socket, head: String::new() }
    }

    /// Sends the first message of a request stream, which stays open.
    pub fn open_stream(&self, path: &str, message: &str) -> Stream {
        let mut socket = connect(self.port);
        let head = format!("host: localhost\r\nauthorization: {}\r\ntransfer-encoding: chunked", self.authorization());
        write!(socket, "POST {path} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
        let mut stream = Stream { socket, head: String::new() };
        stream.send(message);
        stream
    }

    pub async fn grpc_client(&self) -> Result<grpc::Client, grpc::Error> {
        let client = grpc::Client::connect(self.port).await?;
        Ok(match &self.user {
            User::Token(token) => client.with_header("token", token),
            _ => client.with_header("authorization", &self.authorization()),
        })
    }

    /// Makes a gRPC call, and returns its status code.
    pub fn grpc(&self, path: &str, message: &impl Message) -> u8 {
        grpc::code(block_on(async {
            let client = self.grpc_client().await?;
            // A stream may never end. Its first message shows that the call was accepted.
            client.send(path, grpc::frame(message)).await?.next::<()>().await
        }))
    }

    /// Connects to the Redis port, which has no tokens. It uses the password of `app` for one.
    pub fn redis(&self) -> Redis {
        let mut redis = Redis::connect(self.redis_port);
        let (user, password) = match self.user {
            User::Anonymous => return redis,
            User::Password(user, password) => (user, password),
            User::Token(_) => ("app", "app-password"),
        };
        assert_eq!(redis.ask(&format!("AUTH {user} {password}")), "+OK");
        redis
    }

    pub fn may_get(&self, protocol: Protocol, key: &str) -> bool {
        match protocol {
            Protocol::ShortPath => self.may("GET", &format!("/{key}"), ""),
            Protocol::V1 => self.may("GET", &format!("/v1/kv/{key}?consistency=stale"), ""),
            Protocol::Gateway => self.may("POST", "/v3/kv/range", &json!({ "key": encoded(key) }).to_string()),
            Protocol::Grpc => {
                self.may_call("Range", &RangeRequest { key: key.to_owned().into(), ..Default::default() })
            }
            Protocol::Redis => self.may_run(&format!("GET {key}")),
        }
    }

    pub fn may_put(&self, protocol: Protocol, key: &str) -> bool {
        match protocol {
            Protocol::ShortPath => self.may("PUT", &format!("/{key}"), "v"),
            Protocol::V1 => self.may("PUT", &format!("/v1/kv/{key}?ttl=1h"), "v"),
            Protocol::Gateway => self.may("POST", "/v3/kv/put", &json!({ "key": encoded(key) }).to_string()),
            Protocol::Grpc => self.may_call("Put", &PutRequest { key: key.to_owned().into(), ..Default::default() }),
            Protocol::Redis => self.may_run(&format!("SET {key} v")),
        }
    }

    pub fn may_list(&self, protocol: Protocol, prefix: &str) -> bool {
        match protocol {
            Protocol::Gateway => {
                let range =
                    json!({ "key": encoded(&format!("{prefix}\0")), "range_end": encoded(&format!("{prefix}~")) });
                self.may("POST", "/v3/kv/range", &range.to_string())
            }
            Protocol::Redis => {
                self.may_run(&format!("KEYS {prefix}*")) | self.may_run(&format!("SCAN 0 MATCH {prefix}*"))
            }
            _ => self.may("GET", &format!("/v1/kv?prefix={prefix}"), ""),
        }
    }

    fn may(&self, method: &str, path: &str, body: &str) -> bool {
        let response = self.request(method, path, body);
        assert!(matches!(response.status, 200 | 204 | 403 | 404), "{method} {path}: {}", response.text());
        response.status != 403
    }

    fn may_call(&self, method: &str, message: &impl Message) -> bool {
        let code = self.grpc(&format!("/etcdserverpb.KV/{method}"), message);
        assert!(matches!(code, 0 | 7), "{method}: {code}");
        code == 0
    }

    fn may_run(&self, command: &str) -> bool {
        let reply = self.redis().ask(command);
        assert!(!reply.starts_with('-') || reply.starts_with("-NOPERM"), "{command}: {reply}");
        !reply.starts_with('-')
    }
}

pub fn connect(port: u16) -> TcpStream {
    let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// An HTTP response that is read as it arrives.
pub struct Stream {
    socket: TcpStream,
    pub head: String,
}

impl Stream {
    /// Returns the address that the member sees.
    pub fn address(&self) -> SocketAddr {
        self.socket.local_addr().unwrap()
    }

    /// Sends a message of a request stream.
    pub fn send(&mut self, message: &str) {
        self.socket.write_all(format!("{:x}\r\n{message}\r\n", message.len()).as_bytes()).unwrap();
    }

    /// Reads up to and including `text`.
    pub fn until(&mut self, text: &str) -> String {
        let (mut read, mut byte) = (Vec::new(), [0]);
        let began = Instant::now();
        while !read.ends_with(text.as_bytes()) {
            assert!(began.elapsed() < DEADLINE, "no {text:?} in {}", String::from_utf8_lossy(&read));
            let outcome = self.socket.read_exact(&mut byte);
            assert!(outcome.is_ok(), "{outcome:?} before {text:?}: {}", String::from_utf8_lossy(&read));
            read.extend(byte);
        }
        String::from_utf8_lossy(&read).into_owned()
    }

    /// Reads until the connection ends or fails.
    pub fn rest(mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        let mut buffer = vec![0; 64 << 10];
        let began = Instant::now();
        while let Ok(count @ 1..) = self.socket.read(&mut buffer) {
            assert!(began.elapsed() < DEADLINE, "the stream has not ended after {} bytes", rest.len());
            rest.extend_from_slice(&buffer[..count]);
        }
        rest
    }
}

pub struct Redis(BufReader<TcpStream>);

impl Redis {
    pub fn connect(port: u16) -> Self {
        Redis(BufReader::new(connect(port)))
    }

    /// Returns the address that the member sees.
    pub fn address(&self) -> SocketAddr {
        self.0.get_ref().local_addr().unwrap()
    }

    pub fn send(&mut self, commands: &str) {
        self.0.get_mut().write_all(crate::redis_port::inline(commands).as_bytes()).unwrap();
    }

    /// Returns the next line of a reply.
    pub fn reply(&mut self) -> String {
        (&mut self.0).lines().next().expect("the connection is open").unwrap()
    }

    pub fn ask(&mut self, command: &str) -> String {
        self.send(command);
        self.reply()
    }
}
