//! Retries and failover after a lost connection.

mod hung;

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::{Client, Credentials, Error, Range, Watch};

const OK: &str = "HTTP/1.1 200 OK\r\n";

/// Starts a member that serves one request per connection with these responses. Its task returns
/// the requests.
async fn member<const N: usize>(responses: [String; N]) -> (Client, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(&listener.local_addr().unwrap().to_string()).unwrap();
    let requests = tokio::spawn(async move {
        let mut requests = Vec::new();
        for response in responses {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(connection.read_u8().await.unwrap());
            }
            requests.push(String::from_utf8(request).unwrap());
            connection.write_all(response.as_bytes()).await.unwrap();
        }
        requests
    });
    (client, requests)
}

fn empty_response(status: &str) -> String {
    format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
}

/// The member may have applied the first request. It recognizes the second one by its key.
#[tokio::test]
async fn retried_write_has_same_idempotency_key() {
    let (client, requests) = member([String::new(), format!("{OK}content-length: 1\r\n\r\n5")]).await;
    assert_eq!(client.add("n", 5).await.unwrap(), 5);
    let requests = requests.await.unwrap();
    let key = |request: &String| request.lines().find(|line| line.starts_with("idempotency-key: ")).map(str::to_owned);
    assert!(key(&requests[0]).is_some() && key(&requests[0]) == key(&requests[1]), "{requests:?}");
}

/// The queue of password checks may be full. A wrong password stays wrong.
#[tokio::test]
async fn busy_login_is_retried_and_wrong_one_is_not() {
    let statuses = ["429 Too Many Requests", "401 Unauthorized"];
    let (client, requests) = member(statuses.map(empty_response)).await;
    let client = client.credentials(Credentials::Password { user: "ann".into(), password: "hidden".into() });
    assert!(matches!(client.get("k").await, Err(Error::Unauthenticated(_))));
    assert!(requests.await.unwrap()[1].contains("authorization: Basic YW5uOmhpZGRlbg==\r\n"));
    assert!(!format!("{client:?}{:?}", Credentials::Token("hidden".into())).contains("hidden"));
}

/// The member has no leader, and then dies in the middle of a response.
#[tokio::test]
async fn broken_response_does_not_hide_a_rejection() {
    let rejection = "HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\n\r\nno leader".to_owned();
    let broken = format!("{OK}content-length: 100\r\n\r\nthe start");
    let (client, _) = member([rejection, broken]).await;
    let error = client.timeout(Duration::from_secs(2)).get("k").await.unwrap_err();
    assert_eq!(error.to_string(), "no leader");
}

/// If the lost attempt had been applied, the retry would have got its result.
#[tokio::test]
async fn overtaken_retry_of_compaction_is_not_unknown() {
    let (client, _) = member([String::new(), empty_response("410 Gone\r\nx-error-code: compacted")]).await;
    let outcome = client.compact(5).await;
    assert!(matches!(outcome, Err(Error::Compacted(_))), "{outcome:?}");
}

/// The lost attempt may have deleted the user, and a second one could delete its successor.
#[tokio::test]
async fn lost_user_change_is_not_sent_again() {
    let (client, _) = member([String::new(), empty_response("204 No Content")]).await;
    assert!(matches!(client.delete_user("ann").await, Err(Error::Unknown(_))));

    let refusal = empty_response("503 Service Unavailable\r\nx-error-code: unavailable");
    let (client, requests) = member([refusal, empty_response("204 No Content")]).await;
    client.delete_user("ann").await.unwrap();
    assert!(!requests.await.unwrap()[0].contains("idempotency-key"));
}

/// With a TTL of 8 s, a renewal has 2 s, and each of three members only a third of that. The slow
/// responses report a TTL of 0, so the client gives up at once, without a failed attempt.
#[tokio::test]
async fn renewal_waits_if_all_members_are_slow() {
    async fn respond(mut connection: TcpStream, delay: Duration, response: String) {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            let Ok(byte) = connection.read_u8().await else { return };
            request.push(byte);
        }
        sleep(delay).await;
        // The client may have left.
        connection.write_all(response.as_bytes()).await.ok();
    }

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(&vec![listener.local_addr().unwrap().to_string(); 3].join(",")).unwrap();
    assert_eq!(client.endpoints().len(), 3);
    tokio::spawn(async move {
        let renewed = |ttl_millis| format!("{OK}connection: close\r\n\r\n{{\"lease\":7,\"ttl_ms\":{ttl_millis}}}");
        respond(listener.accept().await.unwrap().0, Duration::ZERO, renewed(8000)).await;
        loop {
            tokio::spawn(respond(listener.accept().await.unwrap().0, Duration::from_millis(800), renewed(0)));
        }
    });
    let lost = client.keep_alive(7).await.unwrap().await;
    assert_eq!(lost.to_string(), "the lease could not be renewed in time");
}

const ALL: Range = Range::Prefix(Vec::new());

/// Returns the response to a watch at revision 4.
fn stream(events: &[&str]) -> String {
    format!("{OK}x-raft-revision: 4\r\n\r\n{}", events.concat())
}

fn put(revision: u64, key: &str) -> String {
    let fields = format!(r#""value":"1","create_revision":2,"mod_revision":{revision},"version":1,"lease":0"#);
    format!("event: put\nid: after{key}\ndata: {{\"revision\":{revision},\"key\":\"{key}\",{fields}}}\n\n")
}

fn mark(name: &str, revision: u64) -> String {
    format!("event: {name}\nid: after{revision}\ndata: {{\"revision\":{revision}}}\n\n")
}

async fn next_events(watch: &mut Watch) -> Vec<String> {
    let update = timeout(Duration::from_secs(20), watch.next()).await.unwrap().unwrap();
    update.events.iter().map(|event| format!("{} {}", event.kind(), event.key.escape_ascii())).collect()
}

/// No change has arrived before the connection broke, but there may have been one since.
#[tokio::test]
async fn quiet_watch_continues_where_it_was() {
    let half_an_event = "event: put\nid: 8.1\ndata: {\"revi";
    for (first, position) in [(&*mark("progress", 6), "last_event_id=after6 "), (half_an_event, "revision=5 ")] {
        let (client, requests) = member([stream(&[first]), stream(&[&put(8, "a"), &mark("progress", 8)])]).await;
        assert_eq!(next_events(&mut client.watch(ALL, None).await.unwrap()).await, ["put a"]);
        let requests = requests.await.unwrap();
        assert!(requests[1].contains(position), "{requests:?}");
    }
}

/// A compaction overtakes a slow watcher, or its user loses a permission.
#[tokio::test]
async fn error_event_ends_watch_with_its_detail() {
    let failure =
        |code| stream(&[&format!("event: error\ndata: {{\"code\":\"{code}\",\"detail\":\"the reason\"}}\n\n")]);
    let (client, _) = member(["compacted", "forbidden"].map(failure)).await;
    let error = client.watch(ALL, None).await.unwrap().next().await.unwrap_err();
    assert!(matches!(&error, Error::Compacted(why) if &**why == "the reason"), "{error:?}");
    let error = client.watch(ALL, None).await.unwrap().next().await.unwrap_err();
    assert!(matches!(&error, Error::Rejected(why) if &**why == "the reason"), "{error:?}");
    assert_eq!(error.code(), Some("forbidden"));
}

#[tokio::test]
async fn revision_stays_whole_across_a_failover() {
    let first = stream(&[&put(8, "a")]);
    let (client, _) = member([first, stream(&[&put(8, "b"), &mark("progress", 8), &put(9, "c")])]).await;
    assert_eq!(next_events(&mut client.watch(ALL, None).await.unwrap()).await, ["put a", "put b"]);
}

#[tokio::test]
async fn reset_drops_half_a_revision_and_old_keys() {
    let first = stream(&[&mark("reset", 4), &put(2, "a"), &put(3, "b"), &mark("progress", 4), &put(5, "c")]);
    let (client, _) = member([first, stream(&[&mark("reset", 9), &put(3, "b"), &mark("progress", 9)])]).await;
    let mut watch = client.watch_initial(ALL).await.unwrap();
    assert_eq!(next_events(&mut watch).await, ["put a", "put b"]);
    assert_eq!(next_events(&mut watch).await, ["put b", "delete a"]);
}

/// The member may have applied the write before it died.
#[tokio::test]
async fn write_without_response_has_unknown_outcome() {
    let (client, _) = member([String::new(), String::new()]).await;
    let outcome = client.timeout(Duration::from_millis(300)).add("n", 5).await;
    assert!(matches!(outcome, Err(Error::Unknown(_))), "{outcome:?}");
}

const LOCKED: &str = "409 Conflict\r\nx-error-code: locked";

#[tokio::test]
async fn endless_lock_wait_is_split_into_polls() {
    let granted = format!("{OK}\r\n{}", r#"{"key":"job/7","lease":7,"token":3}"#);
    let (client, requests) = member([empty_response(LOCKED), granted]).await;
    assert_eq!(client.lock("job", 7, "", Duration::MAX).await.unwrap().unwrap().token, 3);
    assert!(requests.await.unwrap().iter().all(|request| request.contains("wait=5001ms")));
}

/// Both attempts leave the lease in the queue, so the response to the second one is the outcome.
#[tokio::test]
async fn lock_wait_with_lost_attempt_is_not_unknown() {
    let (client, _) = member([String::new(), empty_response(LOCKED)]).await;
    assert_eq!(client.lock("job", 7, "", Duration::from_nanos(1)).await.unwrap(), None);
}

/// A dead machine drops all packets. A full accept backlog has the same effect.
#[cfg_attr(not(target_os = "linux"), ignore = "needs the accept backlog of Linux")]
#[tokio::test]
async fn silent_member_is_skipped() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = socket.listen(0).unwrap();
    let address = silent.local_addr().unwrap();
    let mut queued = Vec::new();
    while let Ok(connected) = timeout(Duration::from_millis(200), TcpStream::connect(address)).await {
        queued.push(connected.unwrap());
    }

    let response = || format!("{OK}content-length: 1\r\nconnection: close\r\n\r\n5");
    let (alive, requests) = member([response(), response(), response()]).await;
    let client = Client::new(&format!("{address},{}", alive.endpoints()[0])).unwrap();
    assert_eq!(client.add("n", 5).await.unwrap(), 5);
    assert_eq!(client.liveness.current(), 1, "the next request starts with the member that responded");
    assert_eq!(client.add("n", 5).await.unwrap(), 5);
    let requests = requests.await.unwrap();
    assert!(requests[0].starts_with("GET /readyz "), "{requests:?}");

    // Without a connection, nothing was sent.
    let unreachable = Client::new(&format!("{address},{address}")).unwrap().timeout(Duration::from_millis(900));
    let outcome = unreachable.add("n", 5).await;
    assert!(matches!(outcome, Err(Error::NotApplied(_))), "{outcome:?}");

    // With a single endpoint, the client waits until a connection opens.
    let single = Client::new(&address.to_string()).unwrap();
    let reading = tokio::spawn(async move { single.get("k").await });
    drop(queued);
    let found = loop {
        let (mut connection, _) = silent.accept().await.unwrap();
        // The closed connections from the backlog come first.
        if connection.read_u8().await.is_ok() {
            connection.write_all(response().as_bytes()).await.unwrap();
            break reading.await.unwrap().unwrap();
        }
    };
    assert_eq!(found.unwrap().value, "5");
}

/// The kernel accepts the connection for a paused process.
#[tokio::test]
async fn watch_reports_a_paused_member_in_time() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (errors, mut reported) = tokio::sync::mpsc::unbounded_channel();
    let client = Client::new(&listener.local_addr().unwrap().to_string()).unwrap().timeout(Duration::from_millis(300));
    let client = client.on_retry(move |error| errors.send(error.to_string()).unwrap());
    tokio::spawn(async move { client.watch(ALL, None).await });
    let error = timeout(Duration::from_secs(10), reported.recv()).await.unwrap().unwrap();
    assert!(error.contains("no response for 300"), "{error}");
}
