//! Sends commands to the etcd API, over gRPC or through the JSON gateway.

use prost::Message;
use raftkv_etcd_proto::etcdserverpb::request_op::Request;
use raftkv_etcd_proto::etcdserverpb::response_op::Response;
use raftkv_etcd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Code;

use super::{Command, Completion, Failure, grpc, padded};
use crate::harness::request_with;
use crate::history::Call;

pub enum Transport<'a> {
    Gateway(&'a ureq::Agent),
    Grpc(&'a mut grpc::Pool),
}

impl Transport<'_> {
    /// Sends one command as `Put`, `Range` or `DeleteRange`, and several as a `Txn`.
    pub fn send(self, port: u16, commands: &[Command]) -> Vec<Completion> {
        match self.execute(port, commands.iter().map(request).collect()) {
            Ok(responses) => responses.into_iter().map(value).map(Ok).collect(),
            Err(failure) => vec![Err(failure); commands.len()],
        }
    }

    fn execute(self, port: u16, requests: Vec<Request>) -> Result<Vec<Response>, Failure> {
        Ok(match &requests[..] {
            [Request::RequestPut(put)] => vec![Response::ResponsePut(self.call(port, "Put", put)?)],
            [Request::RequestRange(range)] => vec![Response::ResponseRange(self.call(port, "Range", range)?)],
            [Request::RequestDeleteRange(delete)] => {
                vec![Response::ResponseDeleteRange(self.call(port, "DeleteRange", delete)?)]
            }
            _ => {
                let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
                let txn: TxnResponse = self.call(port, "Txn", &TxnRequest { success, ..TxnRequest::default() })?;
                txn.responses.into_iter().filter_map(|operation| operation.response).collect()
            }
        })
    }

    fn call<T>(self, port: u16, method: &str, request: &(impl Message + Serialize)) -> Result<T, Failure>
    where
        T: Message + DeserializeOwned + Default,
    {
        match self {
            Transport::Grpc(pool) => pool.call(port, &format!("/etcdserverpb.KV/{method}"), request),
            Transport::Gateway(agent) => {
                let body = serde_json::to_vec(request).expect("a valid request");
                let response = request_with(agent, "POST", port, &format!("/v3/kv/{}", method.to_lowercase()), &body)?;
                if response.status == 200 {
                    return Ok(serde_json::from_slice(&response.body).expect("a valid response"));
                }
                // A member that is starting responds in plain text on every path.
                if response.status == 503 && response.text().starts_with("not applied: ") {
                    return Err(Failure::NotApplied);
                }
                let error = response.json();
                let code = Code::from_i32(error["code"].as_i64().expect("an error code") as i32);
                Err(failure(code, error["message"].as_str().expect("an error message")))
            }
        }
    }
}

fn request(command: &Command) -> Request {
    let key = command.key.clone().into();
    match &command.call {
        Call::Put(value) => Request::RequestPut(PutRequest { key, value: padded(value).into(), ..Default::default() }),
        Call::Get => Request::RequestRange(RangeRequest { key, ..Default::default() }),
        Call::Delete => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    }
}

fn value(response: Response) -> Option<Vec<u8>> {
    let Response::ResponseRange(range) = response else { return None };
    range.kvs.first().map(|found| found.value.to_vec())
}

/// Interprets an error by its code and text, like an etcd client. Panics on an error that no fault
/// explains.
pub fn failure(code: Code, message: &str) -> Failure {
    match (code, message.trim_start_matches("etcdserver: ")) {
        (Code::Unavailable, "request timed out") => Failure::Unknown,
        (Code::ResourceExhausted, "mvcc: database space exceeded") => Failure::NoSpace,
        (Code::ResourceExhausted, "too many requests")
        | (Code::FailedPrecondition, "not capable")
        | (Code::Unavailable, "no leader" | "server stopped")
        | (Code::Unavailable, "request timed out, waiting for the applied index took too long") => Failure::NotApplied,
        _ => panic!("unexpected etcd error {code:?}: {message}"),
    }
}
