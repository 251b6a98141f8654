//! Encodes watch events. Watchers of the same keys share the encoded text.
//!
//! A change may affect thousands of watchers, so it is read and encoded once per key range.

use std::collections::VecDeque;
use std::io::Write;
use std::ops::RangeInclusive;

use bytes::Bytes;
use parking_lot::Mutex;
use raftkv_json_types::{self as json, Borrowed, NewValue, Poll, PollEvent, WatchMark, WatchMessage};
use raftkv_memory_budget::Account;
use raftkv_store::{self as store, ClusterId, Event, Events, KeyRange, KeyValue, Revisions, WatchPosition, Watcher};

use super::fields::{self, borrow};

/// The limits of the cache. The newest part stays even if it exceeds the size limit.
const CACHE_BYTES_MAX: usize = 2 << 20;
const CACHE_PARTS_MAX: usize = 64;

/// A long poll normally returns whole revisions. Once its events reach this size, it may stop in
/// the middle of a revision.
const POLL_BYTES_MAX: usize = 4 << 20;

/// The encoding of events. `prev` adds the previous versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventFormat {
    /// Server-sent events.
    Stream { prev: bool },
    /// One JSON object.
    LongPoll { prev: bool },
}

/// Events in their wire format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encoded {
    pub text: Bytes,
    /// The last revision whose changes the watcher has returned completely.
    pub revision: u64,
    /// The revisions of the first and the last event.
    pub span: RangeInclusive<u64>,
}

/// A cache of recently encoded events.
#[derive(Debug, Default)]
pub struct SharedEvents(Mutex<Recent>);

#[derive(Debug, Default)]
struct Recent {
    parts: VecDeque<Part>,
    bytes: usize,
}

/// The encoded result of one read by a watcher.
#[derive(Debug)]
struct Part {
    keys: KeyRange<'static>,
    /// Whether the events include the previous versions.
    prev: bool,
    /// The positions of a watcher before and after these events.
    from: WatchPosition,
    next: WatchPosition,
    events: Encoded,
}

impl SharedEvents {
    /// Returns the next events of a watcher, if there are any.
    pub async fn next(
        &self,
        watcher: &mut Watcher,
        format: EventFormat,
        cluster_id: ClusterId,
        account: &Account,
    ) -> Result<Option<Encoded>, store::Error> {
        watcher.wait_for_turn().await;
        match format {
            EventFormat::Stream { prev } => self.next_for_stream(watcher, prev, cluster_id, account).await,
            EventFormat::LongPoll { prev } => next_for_poll(watcher, prev, cluster_id, account).await,
        }
    }

    async fn next_for_stream(
        &self,
        watcher: &mut Watcher,
        prev: bool,
        cluster_id: ClusterId,
        account: &Account,
    ) -> Result<Option<Encoded>, store::Error> {
        let from = watcher.position();
        if let Some(part) = self.0.lock().find(watcher.keys(), prev, from)
            && account.has_space(part.events.text.len())
        {
            // Another watcher has read these events already, so this one skips past them.
            watcher.follow(part.next, part.events.text.len())?;
            return Ok(Some(part.events.clone()));
        }

        let events = watcher.read()?.events;
        let Some(span) = span(&events) else { return Ok(None) };
        // So far, the events share their large values with the store. Encoding copies them.
        let mut charge = account.charge(0);
        charge.grow(size_bytes(&events, prev)).await?;
        let revision = watcher.seen();
        let encoded = Encoded { text: encode_stream(&events, revision, cluster_id, prev).into(), revision, span };

        let part = Part { keys: watcher.keys().clone(), prev, from, next: watcher.position(), events: encoded.clone() };
        self.0.lock().keep(part);
        Ok(Some(encoded))
    }
}

/// Reads on to the end of the last revision, because the client may start its next poll at the
/// revision after it. Such a result is not shared.
async fn next_for_poll(
    watcher: &mut Watcher,
    prev: bool,
    cluster_id: ClusterId,
    account: &Account,
) -> Result<Option<Encoded>, store::Error> {
    let Events { mut events, mut continues, .. } = watcher.read()?;
    let Some(span) = span(&events) else { return Ok(None) };
    let last_revision = *span.end();
    let mut bytes = size_bytes(&events, prev);
    while continues && bytes < POLL_BYTES_MAX {
        watcher.wait_for_turn().await;
        let rest = watcher.read_until(last_revision)?;
        bytes += size_bytes(&rest.events, prev);
        events.extend(rest.events);
        continues = rest.continues && watcher.position().revision == last_revision;
    }

    let mut charge = account.charge(0);
    charge.grow(bytes).await?;
    let revision = watcher.seen();
    let text = encode_poll(&events, revision, watcher.position(), cluster_id, prev);
    Ok(Some(Encoded { text: text.into(), revision, span }))
}

fn span(events: &[Event]) -> Option<RangeInclusive<u64>> {
    Some(events.first()?.revision..=events.last()?.revision)
}

/// Returns the size of events. Their previous values count only with `prev`.
fn size_bytes(events: &[Event], prev: bool) -> usize {
    let mut bytes = 0;
    for event in events {
        bytes += event.size_bytes();
        if !prev && let Some(before) = &event.before {
            bytes -= before.value.len();
        }
    }
    bytes
}

impl Recent {
    /// Returns the part that a watcher of these keys needs next.
    fn find(&self, keys: &KeyRange<'static>, prev: bool, from: WatchPosition) -> Option<&Part> {
        self.parts.iter().find(|part| part.from == from && part.prev == prev && part.keys == *keys)
    }

    /// Adds a part, and drops the oldest parts that exceed the limits.
    fn keep(&mut self, part: Part) {
        self.bytes += part.events.text.len();
        self.parts.push_back(part);
        while self.parts.len() > CACHE_PARTS_MAX || (self.bytes > CACHE_BYTES_MAX && self.parts.len() > 1) {
            let oldest = self.parts.pop_front().expect("there are several");
            self.bytes -= oldest.events.text.len();
        }
    }
}

/// Returns the event that writes this version of a key.
pub fn put<'a>(key: &'a [u8], found: &'a KeyValue) -> json::Event<Borrowed<'a>> {
    let Revisions { create, modify, version, lease } = found.revisions;
    let value = borrow(&found.value);
    let put = NewValue { value, create_revision: create, mod_revision: modify, version, lease };
    json::Event { revision: modify, key: borrow(key), put: Some(put), prev: None }
}

fn to_json(event: &Event, prev: bool) -> json::Event<Borrowed<'_>> {
    let key = &event.key[..];
    let prev = event.before.as_ref().filter(|_| prev).map(|before| fields::entry(key, before, true));
    match &event.after {
        Some(after) => json::Event { prev, ..put(key, after) },
        None => json::Event { revision: event.revision, key: borrow(key), put: None, prev },
    }
}

/// Encodes events for a stream, and marks the end of each revision up to `complete`.
fn encode_stream(events: &[Event], complete: u64, cluster_id: ClusterId, prev: bool) -> Vec<u8> {
    let mut text = Vec::new();
    for changes in events.chunk_by(|one, next| one.revision == next.revision) {
        for event in changes {
            let id = id(event.position(), cluster_id);
            write_message(&mut text, Some(&id), &WatchMessage::Change(to_json(event, prev)));
        }
        if changes[0].revision <= complete {
            write_end_of(&mut text, changes[0].revision, cluster_id);
        }
    }
    text
}

/// Appends the `progress` event that ends a revision.
pub fn write_end_of(text: &mut Vec<u8>, revision: u64, cluster_id: ClusterId) {
    let id = id(WatchPosition::start_of(revision + 1), cluster_id);
    write_message(text, Some(&id), &WatchMessage::Progress(WatchMark { revision }));
}

/// Appends a server-sent event.
pub fn write_message(text: &mut Vec<u8>, id: Option<&str>, message: &WatchMessage<Borrowed<'_>>) {
    let name = message.name();
    let written = match id {
        Some(id) => write!(text, "event: {name}\nid: {id}\ndata: "),
        None => write!(text, "event: {name}\ndata: "),
    };
    written.expect("writing to a Vec succeeds");
    fields::write_line(text, message);
    text.push(b'\n');
}

/// Encodes a long-poll response. Without events, the client resumes at `next`.
pub fn encode_poll(events: &[Event], revision: u64, next: WatchPosition, cluster_id: ClusterId, prev: bool) -> Vec<u8> {
    let last_event_id = id(events.last().map_or(next, Event::position), cluster_id);
    let events = events.iter().map(|event| {
        let json = to_json(event, prev);
        PollEvent { kind: json.kind().to_owned(), id: id(event.position(), cluster_id), event: json }
    });
    fields::line(&Poll { revision, events: events.collect(), last_event_id })
}

/// Returns the event ID for a watch position.
pub fn id(WatchPosition { revision, offset }: WatchPosition, cluster_id: ClusterId) -> String {
    format!("{revision}.{offset}.{cluster_id}")
}

#[cfg(test)]
mod tests {
    use raftkv_store::command::Command;
    use raftkv_store::testing::Member;

    use super::*;

    /// Thousands of watchers would otherwise keep the member busy for seconds.
    #[tokio::test]
    async fn watchers_of_same_keys_share_encoded_events() {
        let member = Member::start();
        let put = |index, key: &[u8]| member.apply(index, Command::Put { key, value: b"v" });
        put(2, b"a/1");
        put(3, b"b/1");
        let events = SharedEvents::default();
        let cluster_id = ClusterId::new(7).unwrap();
        let watch = async |prefix: &str| {
            member
                .session()
                .resume(KeyRange::Prefix(prefix.as_bytes().to_vec().into()), WatchPosition::start_of(2))
                .await
                .unwrap()
                .value
        };
        let stream = EventFormat::Stream { prev: false };
        let mut watchers = [watch("a").await, watch("a").await];
        let mut texts = Vec::new();
        for watcher in &mut watchers {
            texts.push(
                events.next(watcher, stream, cluster_id, member.session().account()).await.unwrap().unwrap().text,
            );
        }
        assert_eq!(texts[0].as_ptr(), texts[1].as_ptr());
        for (mut watcher, format) in
            [(watch("b").await, stream), (watch("a").await, EventFormat::LongPoll { prev: false })]
        {
            let other =
                events.next(&mut watcher, format, cluster_id, member.session().account()).await.unwrap().unwrap();
            assert_ne!(other.text, texts[0]);
        }
        // The change came after the text was encoded.
        put(4, b"a/2");
        let [first, second] = &mut watchers;
        for watcher in [first, second, &mut watch("a").await] {
            let mut text = Vec::new();
            while let Some(next) = events.next(watcher, stream, cluster_id, member.session().account()).await.unwrap() {
                text.extend_from_slice(&next.text);
            }
            assert!(String::from_utf8(text).unwrap().contains("a/2"));
        }
    }

    #[tokio::test]
    async fn shared_events_need_the_permission_to_read() {
        let member = Member::start();
        let root = store::Caller { login: Some(store::Login::certificate("root")), ..store::testing::caller() };
        let watch = async |session: store::Session<'_>| session.watch(KeyRange::ALL, Some(2)).await.unwrap().value;
        let mut of_root = watch(member.service.session(&root)).await;
        let mut anonymous = watch(member.session()).await;
        member.apply(2, Command::Put { key: b"k", value: b"v" });
        member.apply(3, Command::Auth(store::AuthChange::AddUser { user: "root".into(), password: None }.into()));
        member
            .apply(4, Command::Auth(store::AuthChange::GrantRole { user: "root".into(), role: "root".into() }.into()));
        member.apply(5, Command::Auth(store::AuthChange::Enable.into()));

        let events = SharedEvents::default();
        let cluster_id = ClusterId::new(7).unwrap();
        let next = |watcher| events.next(watcher, EventFormat::Stream { prev: false }, cluster_id, &root.account);
        assert!(next(&mut of_root).await.unwrap().is_some());
        assert_eq!(next(&mut anonymous).await, Err(store::Error::Apply(store::Denial::NoCredentials.into())));
    }

    #[test]
    fn kept_text_is_limited() {
        let mut recent = Recent::default();
        let part = |bytes: usize| {
            let events = Encoded { text: vec![b'x'; bytes].into(), revision: 1, span: 1..=1 };
            let keys = KeyRange::ALL;
            Part { keys, prev: false, from: WatchPosition::start_of(1), next: WatchPosition::start_of(2), events }
        };
        for (bytes, kept) in [(CACHE_BYTES_MAX / 2, 1), (CACHE_BYTES_MAX / 2, 2), (1, 2), (2 * CACHE_BYTES_MAX, 1)] {
            recent.keep(part(bytes));
            assert_eq!(recent.parts.len(), kept);
        }
        (0..2 * CACHE_PARTS_MAX).for_each(|_| recent.keep(part(1)));
        assert_eq!((recent.parts.len(), recent.bytes), (CACHE_PARTS_MAX, CACHE_PARTS_MAX));
    }
}
