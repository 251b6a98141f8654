//! Sends commands to the HTTP API.

use std::io::ErrorKind;

use super::{Command, Completion, Failure, padded};
use crate::harness::request_with;
use crate::history::http::outcome;
use crate::history::{Call, Outcome};

pub fn send(agent: &ureq::Agent, port: u16, Command { key, call }: &Command) -> Completion {
    let (method, path, body) = match call {
        Call::Put(value) => ("PUT", format!("/{key}"), padded(value)),
        Call::Get => ("GET", format!("/{key}"), Vec::new()),
        Call::Delete => ("DELETE", format!("/v1/kv/{key}"), Vec::new()),
    };
    let response = request_with(agent, method, port, &path, &body)?;
    assert!(!matches!(response.status, 401 | 403), "{method} {path} was denied: {}", response.text());
    match outcome(call, Some((response.status, &response.body)), 0) {
        Outcome::Done { read, .. } => Ok(read),
        Outcome::NotApplied if response.status == 507 => Err(Failure::NoSpace),
        Outcome::NotApplied => Err(Failure::NotApplied),
        Outcome::Unknown => Err(Failure::Unknown),
    }
}

impl From<ureq::Error> for Failure {
    fn from(error: ureq::Error) -> Self {
        match error {
            // The request was not sent.
            ureq::Error::Io(error) if error.kind() == ErrorKind::ConnectionRefused => Failure::NotApplied,
            _ => Failure::Unknown,
        }
    }
}
