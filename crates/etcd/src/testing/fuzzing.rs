//! Properties of the etcd front end, which must hold for any request. Only tests and the fuzzer
//! compile this file.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use raftkv_channels::Request;
use raftkv_front_end::http::body::BufferedBody;
use raftkv_front_end::http::client::ConnectedClient;
use raftkv_front_end::{Api, Limits};
use raftkv_store::command::Command;
use raftkv_store::testing::{Member, caller};
use raftkv_store::{Caller, Service};
use tokio::task::yield_now;

use crate::call::{CallInput, CallResponse, GrpcCall};
use crate::encoding::{Encoding, Splitter, grpc_prefix};
use crate::methods::{METHODS, Method};
use crate::{EtcdServices, Queued};

/// Turns of the scheduler after which a call counts as waiting, like a watch or a lock.
const TURNS_MAX: usize = 200;

/// A client connection without a socket.
pub struct Connection(EtcdServices);

impl Connection {
    pub fn new(service: Service, caller: Caller) -> Self {
        let api = Api::new(service, raftkv_front_end::Availability::always(), Arc::default(), Limits::default());
        let (closing, is_waiting, last_password) = Default::default();
        let client = Arc::new(ConnectedClient {
            api,
            options: Arc::default(),
            caller,
            last_password,
            is_local: true,
            is_http2: true,
            is_tls: false,
            is_over_limit: false,
            closing,
            is_waiting,
        });
        Connection(EtcdServices::new(&client, client.caller.clone()))
    }

    /// Sends JSON requests to a gateway path, and returns a response for each. They share a stream
    /// if the method has one, and are concurrent calls otherwise.
    ///
    /// # Panics
    ///
    /// Panics if a call fails.
    pub async fn send(&self, path: &str, requests: Vec<Bytes>) -> Vec<Bytes> {
        let method = Method::of_gateway(path).expect("the path exists");
        let run = async |input: CallInput<'_>, count: usize| {
            let (etcd, encoding, request_bytes_max) = (self.0.clone(), Encoding::Json, method.request_bytes_max());
            let call = GrpcCall {
                etcd,
                encoding,
                input,
                request_bytes_max,
                is_txn: method.is_txn(),
                is_keep_alive: method.is_keep_alive(),
                needs_leader: true,
            };
            match (method.run)(call, &mut method.operation.into()).await.expect(path) {
                CallResponse::Response(response) => vec![response],
                CallResponse::Stream(responses) | CallResponse::Long { parts: responses, .. } => {
                    responses.take(count).map(|response| response.expect(path)).collect().await
                }
            }
        };
        if method.is_client_streaming {
            let count = requests.len();
            return run(queue(self.0.api.service.position().revision, requests.into_iter().map(Ok)), count).await;
        }
        let call = async |bytes| {
            run(CallInput::Request(&mut BufferedBody { bytes, charge: self.0.caller.account.charge_request() }), 1)
                .await
        };
        join_all(requests.into_iter().map(call)).await.concat()
    }
}

/// Sends a request to a store with a few keys and a lease. The first byte selects the method and the
/// encoding. Nothing may panic, and the call must release all its memory.
pub fn call(bytes: &[u8]) {
    let Some((selector, request)) = bytes.split_first() else { return };
    let method = &METHODS[usize::from(selector / 2) % METHODS.len()];
    let encoding = if selector % 2 == 0 { Encoding::Grpc } else { Encoding::Json };
    let caller = caller();
    caller.account.set_user("");
    let mut body = BufferedBody { bytes: Bytes::copy_from_slice(request), charge: caller.account.charge_request() };
    let input = if method.is_client_streaming {
        let (mut splitter, mut buffer) = (Splitter::default(), BytesMut::from(request));
        let requests = std::iter::from_fn(move || splitter.take_request(encoding, &mut buffer).transpose());
        queue(1, requests.take(100))
    } else {
        if encoding == Encoding::Grpc {
            body.bytes = [&grpc_prefix(request.len() as u32), request].concat().into();
        }
        CallInput::Request(&mut body)
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let account = caller.account.clone();
    runtime.expect("a runtime can be built").block_on(async {
        let mut member = Member::start();
        member.apply(2, Command::Put { key: b"a", value: b"1" });
        member.apply(3, Command::Put { key: b"b", value: b"2" });
        member.apply(4, Command::Grant { lease: 1, ttl_millis: 60_000 });
        let Connection(etcd) = Connection::new(member.service.clone(), caller);
        let served = async {
            let request_bytes_max = method.request_bytes_max();
            let call = GrpcCall {
                etcd,
                encoding,
                input,
                request_bytes_max,
                is_txn: method.is_txn(),
                is_keep_alive: method.is_keep_alive(),
                needs_leader: false,
            };
            if let Ok(CallResponse::Stream(responses) | CallResponse::Long { parts: responses, .. }) =
                (method.run)(call, &mut method.operation.into()).await
            {
                responses.count().await;
            }
        };
        let client = async {
            tokio::select! {
                () = served => {}
                () = stream::iter(0..TURNS_MAX).for_each(|_| yield_now()) => {}
            }
        };
        let log = |member: &Member, request| {
            if let Request::Write { .. } | Request::Read { .. } = request {
                member.commit(request);
            }
        };
        member.serve(client, log).await;
    });
    drop(body);
    assert_eq!(account.bytes(), 0, "{} leaks a charge", method.grpc_path);
}

/// Returns the initial inputs of [`call`]: valid requests in both encodings.
pub fn seeds() -> Vec<Vec<u8>> {
    use raftkv_etcd_proto::etcdserverpb::*;
    use raftkv_etcd_proto::v3electionpb::CampaignRequest;

    fn both<T: crate::encoding::Message>(name: &str, json: &str) -> [Vec<u8>; 2] {
        let nth = METHODS.iter().position(|method| method.name() == name).expect("the method exists");
        let message = serde_json::from_str::<T>(json).expect("the seed is valid").encode_to_vec();
        let prefix =
            if METHODS[nth].is_client_streaming { grpc_prefix(message.len() as u32).to_vec() } else { Vec::new() };
        [[vec![2 * nth as u8], prefix, message].concat(), [&[2 * nth as u8 + 1], json.as_bytes()].concat()]
    }
    let range = r#"{"key":"YQ==","range_end":"eg==","limit":1,"revision":2,"sort_order":2,"min_mod_revision":1}"#;
    let put = r#"{"key":"YQ==","value":"dg==","lease":1,"prev_kv":true}"#;
    let nested = format!(r#"{{"compare":[{{"key":"YQ==","version":1}}],"success":[{{"request_put":{put}}}]}}"#);
    let txn = format!(r#"{{"success":[{{"request_range":{range}}},{{"request_txn":{nested}}}]}}"#);
    let seeds = [
        both::<RangeRequest>("Range", range),
        both::<RangeRequest>("RangeStream", r#"{"key":"YQ==","range_end":"eg==","limit":1}"#),
        both::<PutRequest>("Put", put),
        both::<TxnRequest>("Txn", &txn),
        both::<DeleteRangeRequest>("DeleteRange", r#"{"key":"YQ==","range_end":"AA==","prev_kv":true}"#),
        both::<CompactionRequest>("Compact", r#"{"revision":2}"#),
        both::<WatchRequest>(
            "Watch",
            r#"{"create_request":{"key":"YQ==","start_revision":1,"filters":[1],"fragment":true}}"#,
        ),
        both::<LeaseGrantRequest>("LeaseGrant", r#"{"TTL":5,"ID":2}"#),
        both::<LeaseKeepAliveRequest>("LeaseKeepAlive", r#"{"ID":1}"#),
        both::<CampaignRequest>("Campaign", r#"{"name":"YQ==","lease":1,"value":"dg=="}"#),
        both::<MemberAddRequest>("MemberAdd", r#"{"peerURLs":["http://a:1"]}"#),
        both::<AuthenticateRequest>("Authenticate", r#"{"name":"root","password":"secret"}"#),
        both::<AuthRoleGrantPermissionRequest>("RoleGrantPermission", r#"{"name":"r","perm":{"key":"YQ=="}}"#),
        both::<HashKvRequest>("HashKV", r#"{"revision":2}"#),
    ];
    seeds.concat()
}

/// A short run without a fuzzer: each seed goes to random methods, with a few bytes changed.
#[cfg(test)]
fn check_mutated_requests(count: usize) {
    let mut random = fastrand::Rng::with_seed(1);
    for mut input in seeds().into_iter().cycle().take(count) {
        for _ in 0..random.usize(1..4) {
            let at = random.usize(..input.len());
            input[at] = if random.bool() { random.u8(..) } else { input[at] ^ 1 << random.u8(..8) };
        }
        call(&input);
    }
}

#[test]
fn mutated_requests_pass() {
    check_mutated_requests(1000);
}

#[test]
#[ignore = "a long run, for scripts/check"]
fn long_mutated_requests_pass() {
    check_mutated_requests(5000);
}

/// Returns a stream of requests that have all arrived at `revision`.
fn queue(
    revision: u64,
    requests: impl Iterator<Item = Result<Bytes, tonic::Status>> + Send + 'static,
) -> CallInput<'static> {
    let queued = requests.map(move |request| Ok(Queued { request: request?, revision: Some(revision) }));
    CallInput::Stream(stream::iter(queued).boxed())
}
