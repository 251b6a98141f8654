//! An HTTP/1.1 connection under load. It has one request in flight at a time.

use std::pin::pin;
use std::time::Instant;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{AUTHORIZATION, HOST, HeaderValue};
use hyper::{Method, Request, Uri};
use hyper_util::rt::TokioIo;
use tokio::task::spawn_local;
use tokio_util::task::AbortOnDropHandle;

use super::context::{ConnectionContext, RECONNECT_BACKOFF};
use super::keys::key_name;
use super::server::Stream;
use super::source::{NextStep, OperationKind, OperationSource, ScheduledOperation};
use super::stats::{OperationError, OperationOutcome, OperationSuccess};
use super::{BenchProtocol, Consistency, WriteKind};

/// As in our clients.
const IDEMPOTENCY_KEY_BYTES: usize = 16;

/// Sends the operations of `source`. Reconnects when the connection breaks.
pub async fn run(context: ConnectionContext, mut source: OperationSource, stream: Stream) {
    let mut connected = Ok(stream);
    let mut backoff = RECONNECT_BACKOFF;
    loop {
        let outcome = match connected {
            Ok(stream) => {
                backoff.reset();
                run_connection(&context, &mut source, stream).await
            }
            Err(failure) => Err(failure),
        };
        let Err(failure) = outcome else { return };
        if !context.should_reconnect(&mut source, failure) {
            return;
        }
        tokio::time::sleep(backoff.next_delay()).await;
        connected = context.connect().await;
    }
}

/// Sends one request after the other until the source is done. Fails when the connection is closed,
/// a request times out, or the run's deadline has passed.
async fn run_connection(
    context: &ConnectionContext,
    source: &mut OperationSource,
    stream: Stream,
) -> Result<(), OperationError> {
    let (mut requests, driver) = handshake(TokioIo::new(stream)).await?;
    let mut driver = AbortOnDropHandle::new(spawn_local(driver));
    let host = HeaderValue::from_str(&context.server.address).expect("the address was valid when connecting");
    // Postponing one timer is cheaper than starting one for each request.
    let mut timeout = pin!(tokio::time::sleep(context.settings.timeout));
    loop {
        let now = Instant::now();
        if now >= context.deadline(source) {
            return Err(OperationError::TimedOut);
        }
        let operation = match source.next(now) {
            NextStep::Send(operation) => operation,
            NextStep::Done => return Ok(()),
            NextStep::WaitUntil(instant) => tokio::select! {
                biased;
                _closed = &mut driver => return Err(OperationError::Broken),
                () = context.timer.sleep_until(instant) => continue,
            },
        };

        timeout.as_mut().reset((now + context.settings.timeout).into());
        let status = tokio::select! {
            biased;
            status = send(&mut requests, request(context, &host, &operation)) => status,
            () = &mut timeout => Err(OperationError::TimedOut),
        };
        let outcome = status.and_then(|status| outcome(context.settings.protocol, operation.kind, status));
        context.record(source, operation, now, Instant::now(), outcome);
        // Without a complete response, the connection cannot be reused.
        status?;

        // The server may close the connection after a response. Detect that here, so that the next
        // operation does not count as failed.
        tokio::select! {
            biased;
            ready = requests.ready() => ready?,
            () = &mut timeout => return Err(OperationError::TimedOut),
        }
    }
}

fn request(context: &ConnectionContext, host: &HeaderValue, operation: &ScheduledOperation) -> Request<Full<Bytes>> {
    let (method, query, body) = match (operation.kind, context.settings.consistency) {
        (OperationKind::Write, _) => (Method::PUT, "", context.value.clone()),
        (OperationKind::Read, Consistency::Linearizable) => (Method::GET, "", Bytes::new()),
        (OperationKind::Read, Consistency::Stale) => (Method::GET, "?consistency=stale", Bytes::new()),
    };
    let target = [b"/", &key_name(operation.key)[..], query.as_bytes()].concat();
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = method;
    *request.uri_mut() = Uri::try_from(target).expect("a key needs no escaping");
    request.headers_mut().insert(HOST, host.clone());
    if let Some(authorization) = &context.server.authorization {
        request.headers_mut().insert(AUTHORIZATION, authorization.clone());
    }
    if context.settings.writes == WriteKind::Idempotent {
        let key = [(); IDEMPOTENCY_KEY_BYTES].map(|()| fastrand::alphanumeric() as u8);
        request.headers_mut().insert("idempotency-key", HeaderValue::from_bytes(&key).expect("the key is ASCII"));
    }
    request
}

/// Sends a request, reads the whole response, and returns its status.
async fn send(requests: &mut SendRequest<Full<Bytes>>, request: Request<Full<Bytes>>) -> Result<u16, OperationError> {
    let response = requests.send_request(request).await?;
    let status = response.status().as_u16();
    let mut body = response.into_body();
    while let Some(frame) = body.frame().await {
        frame?;
    }
    Ok(status)
}

fn outcome(protocol: BenchProtocol, kind: OperationKind, status: u16) -> OperationOutcome {
    use OperationKind::{Read, Write};
    match (protocol, kind, status) {
        (BenchProtocol::Http, Write, 204) | (BenchProtocol::Plain, Write, 200..300) => Ok(OperationSuccess::Written),
        (BenchProtocol::Http, Read, 200) | (BenchProtocol::Plain, Read, 200..300) => Ok(OperationSuccess::Found),
        (BenchProtocol::Http, Read, 404) => Ok(OperationSuccess::NotFound),
        _ => Err(OperationError::Status(status)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;
    use tokio::task::LocalSet;

    use super::super::context::fixture;
    use super::*;

    const WRITTEN: &str = "HTTP/1.1 204 No Content\r\n\r\n";

    /// Accepts a connection for each response, and sends that response to all of its requests.
    async fn serve(listener: TcpListener, responses: [&str; 2]) {
        for response in responses {
            let (stream, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(stream).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.is_empty() {
                    lines.get_mut().write_all(response.as_bytes()).await.unwrap();
                }
            }
        }
    }

    /// Sends five writes. The first connection gets `response`, and the second one works. Returns
    /// the number of successes, and the failures.
    async fn run_against(response: &'static str) -> (u64, Vec<(OperationError, u64)>) {
        let body = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            spawn_local(serve(listener, [response, WRITTEN]));
            let mut context = fixture::context(BenchProtocol::Http, &address, 1, Duration::from_secs(1));
            context.value.clear();
            let source = fixture::sources(1, Some(5)).remove(0);
            let stream = context.connect().await.unwrap();
            tokio::time::timeout(Duration::from_secs(60), run(context.clone(), source, stream)).await.unwrap();
            let stats = context.stats.borrow();
            (stats.writes.len(), stats.failures.clone().into_iter().collect())
        };
        LocalSet::new().run_until(body).await
    }

    #[tokio::test]
    async fn announced_close_fails_no_operation() {
        assert_eq!(run_against("HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").await, (5, vec![]));
    }

    #[tokio::test]
    async fn error_status_keeps_the_connection() {
        let outcome = run_against("HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\n\r\nno").await;
        assert_eq!(outcome, (0, vec![(OperationError::Status(503), 5)]));
    }

    #[tokio::test]
    async fn incomplete_response_times_out() {
        let outcome = run_against("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n").await;
        assert_eq!(outcome, (4, vec![(OperationError::TimedOut, 1)]));
    }

    #[tokio::test]
    async fn unreadable_body_breaks_the_connection() {
        let outcome = run_against("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n").await;
        assert_eq!(outcome, (4, vec![(OperationError::Broken, 1)]));
    }

    #[tokio::test]
    async fn invalid_response_is_malformed() {
        assert_eq!(run_against("SSH-2.0-OpenSSH\r\n").await, (4, vec![(OperationError::Malformed, 1)]));
    }

    #[tokio::test]
    async fn only_a_stale_read_has_a_query() {
        let body = async {
            let mut context = fixture::context(BenchProtocol::Http, "h:1", 1, Duration::ZERO);
            for (kind, consistency, expected) in [
                (OperationKind::Write, Consistency::Stale, "PUT /_bench/00000001234"),
                (OperationKind::Read, Consistency::Linearizable, "GET /_bench/00000001234"),
                (OperationKind::Read, Consistency::Stale, "GET /_bench/00000001234?consistency=stale"),
            ] {
                Arc::make_mut(&mut context.settings).consistency = consistency;
                let operation = ScheduledOperation { kind, key: 1234, due: Instant::now() };
                let request = request(&context, &HeaderValue::from_static("h:1"), &operation);
                assert_eq!(format!("{} {}", request.method(), request.uri()), expected);
            }
        };
        LocalSet::new().run_until(body).await;
    }

    #[tokio::test]
    async fn each_idempotent_write_has_its_own_key() {
        let body = async {
            let mut context = fixture::context(BenchProtocol::Http, "h:1", 1, Duration::ZERO);
            let operation = ScheduledOperation { kind: OperationKind::Write, key: 1234, due: Instant::now() };
            let [plain, first, second] = [WriteKind::Plain, WriteKind::Idempotent, WriteKind::Idempotent].map(|kind| {
                Arc::make_mut(&mut context.settings).writes = kind;
                request(&context, &HeaderValue::from_static("h:1"), &operation).headers_mut().remove("idempotency-key")
            });
            assert_eq!(plain, None);
            assert_ne!(first.unwrap(), second.unwrap());
        };
        LocalSet::new().run_until(body).await;
    }

    #[test]
    fn outcome_depends_on_the_protocol() {
        use OperationKind::{Read, Write};
        assert_eq!(outcome(BenchProtocol::Http, Write, 204), Ok(OperationSuccess::Written));
        assert_eq!(outcome(BenchProtocol::Http, Write, 200), Err(OperationError::Status(200)));
        assert_eq!(outcome(BenchProtocol::Http, Write, 404), Err(OperationError::Status(404)));
        assert_eq!(outcome(BenchProtocol::Http, Read, 404), Ok(OperationSuccess::NotFound));
        assert_eq!(outcome(BenchProtocol::Plain, Read, 404), Err(OperationError::Status(404)));
        assert_eq!(outcome(BenchProtocol::Plain, Write, 201), Ok(OperationSuccess::Written));
    }
}
