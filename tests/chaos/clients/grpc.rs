//! Makes blocking gRPC calls, and knows whether a failed request was sent.

use std::collections::HashMap;

use anyhow::bail;
use prost::Message;
use raftkv_test_support::grpc::{Client, Error};
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tonic::Code;

use super::{Failure, TIMEOUT, etcd};
use crate::run::Login;

/// Open connections, by port.
pub struct Pool {
    clients: HashMap<u16, Client>,
    login: Option<Login>,
    runtime: Runtime,
}

impl Pool {
    pub fn new(login: Option<Login>) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("start a runtime");
        Pool { clients: HashMap::new(), login, runtime }
    }

    pub fn call<R: Message + Default>(&mut self, port: u16, path: &str, request: &impl Message) -> Result<R, Failure> {
        let call = async {
            let client = match self.clients.remove(&port) {
                Some(client) if !client.is_closed() => client,
                _ => connect(port, self.login.as_ref()).await.map_err(|_| Failure::NotApplied)?,
            };
            let result = match client.call(path, request).await {
                Ok(response) => Ok(response),
                Err(Error::Status(code, message)) => Err(etcd::failure(i32::from(code).into(), &message)),
                Err(Error::Connection(_)) => return Err(Failure::Unknown),
            };
            self.clients.insert(port, client);
            result
        };
        self.runtime.block_on(async { timeout(TIMEOUT, call).await.unwrap_or(Err(Failure::Unknown)) })
    }
}

/// Opens a connection whose calls carry the token of `login`.
pub async fn connect(port: u16, login: Option<&Login>) -> Result<Client, Error> {
    let client = Client::connect(port).await?;
    Ok(match login {
        Some(login) => client.with_header("token", &login.token),
        None => client,
    })
}

/// Returns `None` for the errors after which etcd's clients resume a stream.
pub fn unless_unavailable<T>(result: Result<T, Error>) -> anyhow::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(Error::Connection(_)) => Ok(None),
        Err(Error::Status(code, _)) if code == Code::Unavailable as u8 => Ok(None),
        Err(Error::Status(code, message)) => bail!("an etcd stream ended with the code {code}: {message}"),
    }
}
