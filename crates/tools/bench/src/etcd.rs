//! An HTTP/2 connection to etcd's gRPC API, shared by `pipeline` clients. Each client has one call
//! in flight.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use bytes::{Buf, BufMut, Bytes};
use h2::client::SendRequest;
use hyper::http::{HeaderMap, Request, StatusCode};
use prost::Message;
use raftkv_etcd_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use tokio::task::{JoinSet, spawn_local};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::Consistency;
use super::context::{ConnectionContext, RECONNECT_BACKOFF};
use super::keys::key_name;
use super::server::{Stream, TargetServer};
use super::source::{NextStep, OperationKind, OperationSource, ScheduledOperation};
use super::stats::{OperationError, OperationOutcome, OperationSuccess};

/// HTTP/2's flow-control window.
const WINDOW_BYTES: u32 = 16 << 20;
/// Enough for the largest value, which has 4 MiB.
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// A gRPC message follows a compression flag of one byte and a length of four.
const GRPC_PREFIX_BYTES: usize = 5;

/// Runs a client for each source. Reconnects when the connection breaks.
pub async fn run(context: ConnectionContext, mut sources: Vec<OperationSource>, stream: Stream) {
    let mut connected = Ok(stream);
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let connection = match connected {
            Ok(stream) => EtcdConnection::start(stream).await,
            Err(failure) => Err(failure),
        };
        match connection {
            Ok(connection) => {
                backoff.reset();
                sources = run_clients(&context, sources, connection).await;
            }
            // Counted once for the connection, not once for each client.
            Err(failure) => context.stats.borrow_mut().record_failures(failure, 1, Instant::now()),
        }
        // Pass `Broken` even after a failure to connect, so that `should_reconnect` does not count
        // that failure again.
        sources.retain_mut(|source| context.should_reconnect(source, OperationError::Broken));
        if sources.is_empty() {
            return;
        }
        tokio::time::sleep(backoff.next_delay()).await;
        connected = context.connect().await;
    }
}

/// Runs a client for each source until all are done or the connection is closed. Returns the
/// sources that are not done.
async fn run_clients(
    context: &ConnectionContext,
    sources: Vec<OperationSource>,
    connection: EtcdConnection,
) -> Vec<OperationSource> {
    let mut clients = JoinSet::new();
    for mut source in sources {
        let context = context.clone();
        let connection = connection.clone();
        clients.spawn_local(async move {
            let outcome = run_client(&context, &mut source, connection).await;
            (source, outcome)
        });
    }
    drop(connection);

    let mut unfinished = Vec::new();
    for (source, outcome) in clients.join_all().await {
        if outcome.is_err() {
            unfinished.push(source);
        }
    }
    unfinished
}

/// Makes one call after the other. Fails when the connection is closed or the run's deadline has
/// passed.
async fn run_client(
    context: &ConnectionContext,
    source: &mut OperationSource,
    mut connection: EtcdConnection,
) -> Result<(), OperationError> {
    let [put, range] = ["Put", "Range"].map(|method| request_head(&context.server, method));
    loop {
        let now = Instant::now();
        if now >= context.deadline(source) {
            return Err(OperationError::TimedOut);
        }
        let operation = match source.next(now) {
            NextStep::Send(operation) => operation,
            NextStep::Done => return Ok(()),
            NextStep::WaitUntil(instant) => {
                tokio::select! {
                    () = context.timer.sleep_until(instant) => continue,
                    // The clients reconnect together, so stop waiting now. Otherwise this client
                    // would delay the others.
                    () = connection.closed.cancelled() => return Err(OperationError::Broken),
                }
            }
        };

        let message = request_body(&operation, &context.value, context.settings.consistency);
        let head = if operation.kind == OperationKind::Write { &put } else { &range };
        let call = call(&mut connection.requests, head.clone(), message, &operation);
        let outcome =
            tokio::time::timeout(context.settings.timeout, call).await.unwrap_or(Err(OperationError::TimedOut));
        let completed = Instant::now();
        context.record(source, operation, now, completed, outcome);
        match outcome {
            Err(OperationError::Broken) => return Err(OperationError::Broken),
            // No client had a response since this call began, so the server is probably gone.
            Err(OperationError::TimedOut) if connection.last_response.get() <= now => {
                connection.closed.cancel();
                return Err(OperationError::Broken);
            }
            // The server still responds to other clients, so the connection stays open.
            Err(OperationError::TimedOut) => {}
            Ok(_) | Err(_) => connection.last_response.set(completed),
        }
    }
}

/// A client's handle to the shared connection.
#[derive(Clone)]
struct EtcdConnection {
    requests: SendRequest<Bytes>,
    /// When any client last had a response.
    last_response: Rc<Cell<Instant>>,
    /// Cancelled when the connection is closed. A client cancels it to close the connection.
    closed: CancellationToken,
}

impl EtcdConnection {
    async fn start(stream: Stream) -> Result<Self, OperationError> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES).enable_push(false);
        let (requests, driver) = builder.handshake(stream).await.map_err(|_| OperationError::Unreachable)?;
        let closed = CancellationToken::new();
        let closing = closed.clone();
        spawn_local(async move {
            // Each call in flight fails too, and its client counts it.
            if let Some(Err(error)) = closing.run_until_cancelled(driver).await {
                debug!(%error, "connection broke");
            }
            closing.cancel();
        });
        Ok(EtcdConnection { requests, last_response: Rc::new(Cell::new(Instant::now())), closed })
    }
}

/// Sends one unary gRPC call, and reads its response.
async fn call(
    requests: &mut SendRequest<Bytes>,
    head: Request<()>,
    message: Bytes,
    operation: &ScheduledOperation,
) -> OperationOutcome {
    // Waits if the server allows fewer concurrent streams than there are clients.
    std::future::poll_fn(|cx| requests.poll_ready(cx)).await.map_err(|_| OperationError::Broken)?;
    let (response, mut stream) = requests.send_request(head, false).map_err(|_| OperationError::Broken)?;
    stream.send_data(message, true).map_err(failure)?;
    let response = response.await.map_err(failure)?;
    if response.status() != StatusCode::OK {
        return Err(OperationError::Status(response.status().as_u16()));
    }
    // A call that fails immediately has its status in the headers, and no trailers.
    if let Some(code) = grpc_status(response.headers())?
        && code != 0
    {
        return Err(OperationError::Grpc(code));
    }

    let mut body = response.into_body();
    let mut message = Vec::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(failure)?;
        body.flow_control().release_capacity(data.len()).map_err(failure)?;
        if message.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err(OperationError::Malformed);
        }
        message.extend_from_slice(&data);
    }
    let trailers = body.trailers().await.map_err(failure)?.ok_or(OperationError::Malformed)?;
    match grpc_status(&trailers)?.ok_or(OperationError::Malformed)? {
        0 => response_outcome(operation.kind, message),
        code => Err(OperationError::Grpc(code)),
    }
}

/// Distinguishes a broken connection from a failed stream.
fn failure(error: h2::Error) -> OperationError {
    if error.is_io() || error.is_go_away() { OperationError::Broken } else { OperationError::Reset }
}

/// Returns the HTTP head for a method of the KV service.
fn request_head(server: &TargetServer, method: &str) -> Request<()> {
    let scheme = if server.tls.is_some() { "https" } else { "http" };
    let mut request = Request::post(format!("{scheme}://{}/etcdserverpb.KV/{method}", server.address));
    if let Some(token) = &server.authorization {
        request = request.header("token", token);
    }
    let request = request.header("content-type", "application/grpc").header("te", "trailers");
    request.body(()).expect("the address was valid when connecting")
}

fn request_body(operation: &ScheduledOperation, value: &Bytes, consistency: Consistency) -> Bytes {
    let key = Bytes::copy_from_slice(&key_name(operation.key));
    let serializable = consistency == Consistency::Stale;
    match operation.kind {
        OperationKind::Write => encode(&PutRequest { key, value: value.clone(), ..PutRequest::default() }),
        OperationKind::Read => encode(&RangeRequest { key, serializable, ..RangeRequest::default() }),
    }
}

/// Returns gRPC's prefix and the uncompressed message.
fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(GRPC_PREFIX_BYTES + length);
    body.put_u8(0);
    body.put_u32(length.try_into().expect("a value has at most 4 MiB"));
    message.encode(&mut body).expect("a Vec grows as needed");
    body.into()
}

fn grpc_status(headers: &HeaderMap) -> Result<Option<u32>, OperationError> {
    let Some(value) = headers.get("grpc-status") else { return Ok(None) };
    let code = value.to_str().ok().and_then(|text| text.parse().ok());
    code.map(Some).ok_or(OperationError::Malformed)
}

/// Returns the outcome of a call from its response body: gRPC's prefix, then the message.
fn response_outcome(kind: OperationKind, body: Vec<u8>) -> OperationOutcome {
    let mut message = Bytes::from(body);
    if message.len() < GRPC_PREFIX_BYTES {
        return Err(OperationError::Malformed);
    }
    let is_compressed = message.get_u8() != 0;
    let length = message.get_u32() as usize;
    if is_compressed || length != message.len() {
        return Err(OperationError::Malformed);
    }
    match kind {
        OperationKind::Write => Ok(OperationSuccess::Written),
        OperationKind::Read => match RangeResponse::decode(message) {
            Ok(found) if found.kvs.is_empty() => Ok(OperationSuccess::NotFound),
            Ok(_) => Ok(OperationSuccess::Found),
            Err(_) => Err(OperationError::Malformed),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::net::TcpListener;
    use tokio::task::LocalSet;

    use super::super::BenchProtocol;
    use super::super::context::fixture;
    use super::*;

    /// The server's reaction to a call.
    #[derive(Clone, Copy)]
    enum Reaction {
        Respond,
        Reset,
        Ignore,
    }

    /// Accepts a connection for each script, and reacts to its calls in the script's order. The
    /// last reaction repeats.
    async fn serve(listener: TcpListener, scripts: Vec<Vec<Reaction>>, accepted: Rc<Cell<usize>>) {
        for script in scripts {
            let (stream, _) = listener.accept().await.unwrap();
            accepted.set(accepted.get() + 1);
            spawn_local(async move {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                let mut calls = 0;
                let mut ignored = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    match script[calls.min(script.len() - 1)] {
                        Reaction::Respond => {
                            let mut stream = respond.send_response(hyper::http::Response::new(()), false).unwrap();
                            stream.send_data(Bytes::from(response_body(&[])), false).unwrap();
                            let status = ("grpc-status".parse().unwrap(), "0".parse().unwrap());
                            stream.send_trailers(HeaderMap::from_iter([status])).unwrap();
                        }
                        Reaction::Reset => respond.send_reset(h2::Reason::REFUSED_STREAM),
                        Reaction::Ignore => ignored.push((request, respond)),
                    }
                    calls += 1;
                }
            });
        }
    }

    /// Runs two clients that share `operations` writes. Returns the number of successes, the
    /// failures, and the number of connections.
    async fn run_against(scripts: Vec<Vec<Reaction>>, operations: u64) -> (u64, Vec<(OperationError, u64)>, usize) {
        let body = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let accepted = Rc::new(Cell::new(0));
            spawn_local(serve(listener, scripts, accepted.clone()));
            let context = fixture::context(BenchProtocol::Etcd, &address, 2, Duration::from_secs(1));
            let sources = fixture::sources(2, Some(operations));
            let stream = context.connect().await.unwrap();
            tokio::time::timeout(Duration::from_secs(60), run(context.clone(), sources, stream)).await.unwrap();
            let stats = context.stats.borrow();
            (stats.writes.len(), stats.failures.clone().into_iter().collect(), accepted.get())
        };
        LocalSet::new().run_until(body).await
    }

    #[tokio::test]
    async fn reset_stream_keeps_the_connection() {
        use Reaction::{Reset, Respond};
        let outcome = run_against(vec![vec![Respond, Reset, Respond, Reset, Reset, Respond]], 20).await;
        assert_eq!(outcome, (17, vec![(OperationError::Reset, 3)], 1));
    }

    #[tokio::test]
    async fn silent_connection_is_replaced() {
        let scripts = vec![vec![Reaction::Ignore], vec![Reaction::Respond]];
        let (successes, failures, connections) = run_against(scripts, 20).await;
        assert_eq!((successes, connections), (18, 2), "{failures:?}");
        // Either client can time out first. The other's call then breaks, or times out too.
        assert_eq!(failures.iter().map(|(_, count)| count).sum::<u64>(), 2, "{failures:?}");
        assert!(failures.iter().any(|(failure, _)| *failure == OperationError::TimedOut), "{failures:?}");
    }

    #[tokio::test]
    async fn one_timed_out_call_keeps_the_connection() {
        use Reaction::{Ignore, Respond};
        let (_, failures, connections) = run_against(vec![vec![Ignore, Respond]], 200).await;
        assert_eq!((failures, connections), (vec![(OperationError::TimedOut, 1)], 1));
    }

    #[test]
    fn grpc_messages_follow_the_proto() {
        let value = Bytes::from(vec![b'v'; 300]);
        let body = |kind| {
            request_body(&ScheduledOperation { kind, key: 1234, due: Instant::now() }, &value, Consistency::Stale)
        };
        let write = body(OperationKind::Write);
        // The key field has 20 bytes. Then come the tag, two bytes of length, and the value.
        assert_eq!(write[..7], [0, 0, 0, 1, 67, 0x0a, 18]);
        assert_eq!(&write[7..25], b"_bench/00000001234");
        assert_eq!((&write[25..28], write.len()), (&[0x12, 0xac, 0x02][..], 5 + 323));
        let read = body(OperationKind::Read);
        assert_eq!((&read[..7], &read[25..]), (&[0, 0, 0, 0, 22, 0x0a, 18][..], &[0x38, 1][..]));
    }

    /// Returns gRPC's prefix and a message.
    fn response_body(message: &[u8]) -> Vec<u8> {
        [&[0, 0, 0, 0, message.len() as u8], message].concat()
    }

    #[test]
    fn range_response_without_kvs_is_not_found() {
        let read = |kvs| {
            let found = RangeResponse { kvs, count: 300, more: true, ..RangeResponse::default() };
            response_outcome(OperationKind::Read, response_body(&found.encode_to_vec()))
        };
        assert_eq!(response_outcome(OperationKind::Write, response_body(&[])), Ok(OperationSuccess::Written));
        assert_eq!(read(vec![]), Ok(OperationSuccess::NotFound));
        assert_eq!(read(vec![Default::default()]), Ok(OperationSuccess::Found));
    }

    #[test]
    fn invalid_response_body_is_malformed() {
        let bodies = [vec![], vec![0; 4], vec![0, 0, 0, 0, 9, 1], vec![1, 0, 0, 0, 0], response_body(&[0x12, 200])];
        for body in bodies {
            assert_eq!(response_outcome(OperationKind::Read, body.clone()), Err(OperationError::Malformed), "{body:?}");
        }
    }

    #[test]
    fn non_numeric_grpc_status_is_malformed() {
        let headers = |value| HeaderMap::from_iter([("grpc-status".parse().unwrap(), value)]);
        assert_eq!(grpc_status(&HeaderMap::new()), Ok(None));
        assert_eq!(grpc_status(&headers("14".parse().unwrap())), Ok(Some(14)));
        assert_eq!(grpc_status(&headers("".parse().unwrap())), Err(OperationError::Malformed));
    }
}
