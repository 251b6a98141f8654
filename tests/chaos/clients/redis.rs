//! Sends commands as a Redis pipeline.

use std::collections::HashMap;

use redis::{Connection, RedisResult, Value};

use super::{Command, Completion, Failure, TIMEOUT, padded};
use crate::history::Call;
use crate::run::Login;

/// Open connections, by port.
pub struct Pool {
    connections: HashMap<u16, Connection>,
    login: Option<Login>,
}

impl Pool {
    pub fn new(login: Option<Login>) -> Self {
        Pool { connections: HashMap::new(), login }
    }

    /// Sends all commands in one write, then reads the replies.
    pub fn send(&mut self, port: u16, commands: &[Command]) -> Vec<Completion> {
        let open = self.connections.remove(&port);
        let Ok(mut connection) = open.map_or_else(|| connect(port, self.login.as_ref()), Ok) else {
            return vec![Err(Failure::NotApplied); commands.len()];
        };
        let mut pipeline = redis::pipe();
        for Command { key, call } in commands {
            match call {
                Call::Put(value) => pipeline.set(key, padded(value)),
                Call::Delete => pipeline.del(key),
                Call::Get => pipeline.get(key),
            };
        }
        let mut completions = Vec::new();
        if connection.send_packed_command(&pipeline.get_packed_pipeline()).is_ok() {
            let receive = |command| Some(completion(command, connection.recv_response().ok()?));
            completions.extend(commands.iter().map_while(receive));
        }
        // If the connection broke, the commands without a reply may still have run.
        completions.resize(commands.len(), Err(Failure::Unknown));
        if !completions.contains(&Err(Failure::Unknown)) {
            self.connections.insert(port, connection);
        }
        completions
    }
}

/// Opens a connection and logs in. Panics if the member rejects the password.
fn connect(port: u16, login: Option<&Login>) -> RedisResult<Connection> {
    let mut connection = redis::Client::open(("127.0.0.1", port))?.get_connection_with_timeout(TIMEOUT)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    if let Some(login) = login
        && let Err(error) = redis::cmd("AUTH").arg(&login.user).arg(&login.password).exec(&mut connection)
    {
        assert!(matches!(error.code(), None | Some("TRYAGAIN")), "unexpected Redis reply to AUTH: {error}");
        return Err(error);
    }
    Ok(connection)
}

/// Interprets a reply as `docs/redis.md` defines it. Panics on a reply that no fault explains.
fn completion(command: &Command, reply: Value) -> Completion {
    match (&command.call, reply) {
        (Call::Get, Value::BulkString(value)) => Ok(Some(value)),
        (Call::Get, Value::Nil) | (Call::Put(_), Value::Okay) | (Call::Delete, Value::Int(0 | 1)) => Ok(None),
        (Call::Put(_), Value::ServerError(error)) if error.code() == "OOM" => Err(Failure::NoSpace),
        (_, Value::ServerError(error)) if error.code() == "TRYAGAIN" => Err(Failure::NotApplied),
        (_, Value::ServerError(error)) if error.code() == "UNKNOWN" => Err(Failure::Unknown),
        (_, reply) => panic!("unexpected Redis reply to {command:?}: {reply:?}"),
    }
}
