//! Streaming watches: the end of a revision, and `initial`.

use raftkv_json_types::WatchMessage;
use serde_json::{Value, json};

use super::*;

/// Reads a stream over HTTP/1.0, which has no chunk headers.
struct Stream {
    client: Client,
    last_id: String,
}

impl Stream {
    async fn open(server: &Server, query: &str, last_id: Option<&str>) -> Self {
        let mut client = server.client().await;
        let header = last_id.map(|id| format!("last-event-id: {id}\r\n")).unwrap_or_default();
        client.send(format!("GET /v1/watch?{query} HTTP/1.0\r\n{header}\r\n")).await;
        assert_eq!(client.head().await.status, 200);
        Stream { client, last_id: String::new() }
    }

    /// Checks the next events. Each is a name, followed by a key or a revision.
    async fn expect(&mut self, events: impl IntoIterator<Item: AsRef<str>>) {
        for expected in events {
            let text = self.client.read_until("\n\n").await;
            let field = |name| text.lines().find_map(|line| line.strip_prefix(name)).expect(&text);
            let subject = match WatchMessage::parse(field("event: "), field("data: ")).unwrap().unwrap() {
                WatchMessage::Reset(mark) | WatchMessage::Progress(mark) => mark.revision.to_string(),
                WatchMessage::Change(event) => String::from_utf8(event.key).unwrap(),
                WatchMessage::Error(error) => error.detail,
            };
            assert_eq!(format!("{} {subject}", field("event: ")), expected.as_ref());
            self.last_id = field("id: ").to_owned();
        }
    }
}

/// Writes keys in one revision.
async fn write(server: &Server, keys: &[impl AsRef<str>], value_bytes: usize) {
    let puts = keys.iter().map(|key| json!({ "put": { "key": key.as_ref(), "value": "v".repeat(value_bytes) } }));
    let txn = json!({ "then": Value::from_iter(puts) });
    assert_eq!(server.ask(post("/v1/txn", &txn.to_string())).await.status, 200);
}

/// With large values, a read stops after each key.
#[tokio::test]
async fn progress_ends_each_revision_and_splits_none() {
    for value_bytes in [1, VALUE_BYTES_MAX] {
        let server = Server::start().await;
        for keys in [&["a/1", "a/2", "b"][..], &["a/3", "a/4"], &["a/5", "b"], &["b"]] {
            write(&server, keys, value_bytes).await;
        }
        let events = ["put a/1", "put a/2", "progress 2", "put a/3", "put a/4", "progress 3", "put a/5", "progress 4"];
        let mut stream = Stream::open(&server, "prefix=a/&revision=2", None).await;
        for (index, event) in events.iter().enumerate() {
            stream.expect([event]).await;
            Stream::open(&server, "prefix=a/", Some(&stream.last_id)).await.expect(&events[index + 1..]).await;
        }
    }
}

/// Some libraries for server-sent events send the header before they have received an event.
#[tokio::test]
async fn empty_event_id_counts_as_none() {
    let server = Server::start().await;
    write(&server, &["a"], 1).await;
    Stream::open(&server, "revision=2", Some("")).await.expect(["put a", "progress 2"]).await;
}

/// Another member has sent the first half of a revision that this one has not applied yet.
#[tokio::test]
async fn lagging_member_sends_no_early_progress() {
    let server = Server::start().await;
    let mut stream = Stream::open(&server, "", Some(&format!("2.1.{CLUSTER_ID}"))).await;
    // Once a later stream has its first progress event, that of this stream is overdue.
    Stream::open(&server, "", None).await.expect(["progress 1"]).await;
    write(&server, &["a", "b"], 1).await;
    stream.expect(["put b", "progress 2"]).await;
}

#[tokio::test]
async fn initial_sends_all_parts_and_then_changes() {
    let server = Server::start().await;
    Stream::open(&server, "prefix=a/&initial", None).await.expect(["reset 1", "progress 1"]).await;
    let keys = Vec::from_iter((0..1100).map(|n| format!("a/{n:04}")));
    for keys in keys.chunks(110) {
        write(&server, keys, 1).await;
    }
    let mut stream = Stream::open(&server, "prefix=a/&initial", None).await;
    write(&server, &["a/new", "b"], 1).await;
    stream.expect(["reset 11"]).await;
    stream.expect(keys.iter().map(|key| format!("put {key}"))).await;
    stream.expect(["progress 11", "put a/new", "progress 12"]).await;
}

#[tokio::test]
async fn initial_starts_over_only_if_it_cannot_resume() {
    let server = Server::start().await;
    write(&server, &["a", "b"], 1).await;
    let open = async |last_id: &str| Stream::open(&server, "initial", Some(last_id)).await;
    let keys = ["reset 2", "put a", "put b", "progress 2"];
    open("3.0.00000000000000aa").await.expect(keys).await;
    let mut stream = open("").await;
    for event in keys {
        open(&stream.last_id).await.expect(keys).await;
        stream.expect([event]).await;
    }

    server.ask(request("DELETE", "/v1/kv/a")).await;
    write(&server, &["c"], 1).await;
    open(&stream.last_id).await.expect(["delete a", "progress 3", "put c", "progress 4"]).await;
    server.ask(post("/v1/compact?revision=4", "")).await;
    open(&stream.last_id).await.expect(["reset 4", "put b", "put c", "progress 4"]).await;
}

#[tokio::test]
async fn initial_rejects_a_revision_and_a_long_poll() {
    let server = Server::start().await;
    for query in ["initial&revision=1", "initial&wait=1ms"] {
        assert_eq!(server.ask(get(&format!("v1/watch?{query}"))).await.status, 400, "{query}");
    }
}
