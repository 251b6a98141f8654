//! Events of watchers as text. Watchers of the same keys share it.
//!
//! A change may concern thousands of watchers. It is read and encoded once for all that watch the same
//! keys. The watchers take turns, so that other requests wait for one of them at most, not for all.

use std::collections::VecDeque;
use std::io::Write;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::task::yield_now;

use super::json::{write_array, write_bytes, write_entry};
use raftkv_kv::{ApplyError, ClusterId, Event, Events, KeyRange, Watcher};

/// Text that is kept for other watchers. The newest part stays even if it is larger.
const BYTES_MAX: usize = 8 << 20;
const PARTS_MAX: usize = 64;

/// How a client gets its events. `prev` adds the versions before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Server-sent events.
    Stream { prev: bool },
    /// One JSON object.
    HttpResponse { prev: bool },
}

/// Events as a client gets them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encoded {
    pub text: Bytes,
    /// The store's newest revision when they were read.
    pub revision: u64,
}

/// The text that watchers have read last.
#[derive(Debug, Default)]
pub struct SharedEvents(Mutex<Recent>);

#[derive(Debug, Default)]
struct Recent {
    parts: VecDeque<Part>,
    bytes: usize,
}

#[derive(Debug)]
struct Part {
    keys: KeyRange<'static>,
    format: Format,
    /// The positions of a watcher before and after these events.
    from: (u64, usize),
    next: (u64, usize),
    events: Encoded,
}

impl SharedEvents {
    /// Returns the next events of a watcher, if there are any.
    pub async fn next(
        &self,
        watcher: &mut Watcher,
        format: Format,
        cluster_id: ClusterId,
    ) -> Result<Option<Encoded>, ApplyError> {
        // This lock is fair, and waiting for it keeps no thread busy.
        let mut recent = self.0.lock().await;
        let from = watcher.position();
        // An answer also tells the newest revision, which may have changed.
        let may_share = matches!(format, Format::Stream { .. });
        let is_next =
            |part: &&Part| may_share && part.from == from && part.format == format && part.keys == *watcher.keys();
        if let Some(Part { next, events, .. }) = recent.parts.iter().find(is_next) {
            watcher.follow(*next)?;
            return Ok(Some(events.clone()));
        }
        let Events { events, revision, .. } = watcher.read()?;
        if events.is_empty() {
            drop(recent);
            // Many changes of other keys may follow.
            yield_now().await;
            return Ok(None);
        }
        let text = match format {
            Format::Stream { prev } => encode_stream(&events, cluster_id, prev),
            Format::HttpResponse { prev } => encode_answer(&events, revision, watcher.position(), cluster_id, prev),
        };
        let events = Encoded { text: text.into(), revision };
        let (keys, next) = (watcher.keys().clone(), watcher.position());
        if may_share {
            recent.keep(Part { keys, format, from, next, events: events.clone() });
        }
        Ok(Some(events))
    }
}

impl Recent {
    fn keep(&mut self, part: Part) {
        self.bytes += part.events.text.len();
        self.parts.push_back(part);
        while self.parts.len() > PARTS_MAX || (self.bytes > BYTES_MAX && self.parts.len() > 1) {
            let oldest = self.parts.pop_front().expect("there are several");
            self.bytes -= oldest.events.text.len();
        }
    }
}

fn encode_stream(events: &[Event], cluster_id: ClusterId, prev: bool) -> Vec<u8> {
    let mut text = Vec::new();
    for event in events {
        let id = id((event.revision, event.number), cluster_id);
        write!(text, "event: {}\nid: {id}\ndata: {{", kind(event)).expect("writing to a Vec succeeds");
        write_event(&mut text, event, prev);
        text.extend_from_slice(b"}\n\n");
    }
    text
}

/// Encodes the answer to a watch that waits. `next` is where the client continues if there are no
/// events.
pub fn encode_answer(
    events: &[Event],
    revision: u64,
    next: (u64, usize),
    cluster_id: ClusterId,
    prev: bool,
) -> Vec<u8> {
    let next = events.last().map_or(next, |last| (last.revision, last.number));
    let mut json = format!("{{\"revision\":{revision},\"events\":").into_bytes();
    write_array(&mut json, events, |json, event| {
        let id = id((event.revision, event.number), cluster_id);
        write!(json, "\"type\":\"{}\",\"id\":\"{id}\",", kind(event)).expect("writing to a Vec succeeds");
        write_event(json, event, prev);
    });
    json.extend_from_slice(format!(",\"last_event_id\":\"{}\"}}\n", id(next, cluster_id)).as_bytes());
    json
}

fn kind(event: &Event) -> &'static str {
    if event.after.is_some() { "put" } else { "delete" }
}

fn write_event(json: &mut Vec<u8>, event: &Event, prev: bool) {
    write!(json, "\"revision\":{},", event.revision).expect("writing to a Vec succeeds");
    match &event.after {
        Some(after) => write_entry(json, &event.key, after, true),
        None => write_bytes(json, "key", &event.key),
    }
    if let Some(before) = event.before.as_ref().filter(|_| prev) {
        json.extend_from_slice(b",\"prev\":{");
        write_entry(json, &event.key, before, true);
        json.push(b'}');
    }
}

/// Returns the ID of a place in the changes: a revision, and the number of a change in it.
pub fn id((revision, number): (u64, usize), cluster_id: ClusterId) -> String {
    format!("{revision}.{number}.{cluster_id}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftkv_kv::command::Command;
    use raftkv_kv::testing::Member;

    /// Thousands of watchers would otherwise keep the member busy for seconds.
    #[tokio::test]
    async fn watchers_of_same_keys_share_encoded_events() {
        let member = Member::start();
        let put = |index, key: &[u8]| member.apply(index, Command::Put { key, value: b"v" });
        put(2, b"a/1");
        put(3, b"b/1");
        let (events, cluster_id) = (SharedEvents::default(), ClusterId::new(7).unwrap());
        let watch = |prefix: &str| member.session().resume(KeyRange::Prefix(prefix.as_bytes().to_vec().into()), (2, 0));
        let stream = Format::Stream { prev: false };
        let mut watchers = [watch("a"), watch("a")];
        let mut texts = Vec::new();
        for watcher in &mut watchers {
            texts.push(events.next(watcher, stream, cluster_id).await.unwrap().unwrap().text);
        }
        assert_eq!(texts[0].as_ptr(), texts[1].as_ptr());
        for (mut watcher, format) in [(watch("b"), stream), (watch("a"), Format::HttpResponse { prev: false })] {
            let other = events.next(&mut watcher, format, cluster_id).await.unwrap().unwrap();
            assert_ne!(other.text, texts[0]);
        }
        // The change came after the text was encoded.
        put(4, b"a/2");
        let [first, second] = &mut watchers;
        for watcher in [first, second, &mut watch("a")] {
            let mut text = Vec::new();
            while let Some(next) = events.next(watcher, stream, cluster_id).await.unwrap() {
                text.extend_from_slice(&next.text);
            }
            assert!(String::from_utf8(text).unwrap().contains("a/2"));
        }
    }

    #[test]
    fn kept_text_is_limited() {
        let mut recent = Recent::default();
        let part = |bytes: usize| {
            let events = Encoded { text: vec![b'x'; bytes].into(), revision: 1 };
            let (keys, format) = (KeyRange::ALL, Format::Stream { prev: false });
            Part { keys, format, from: (1, 0), next: (2, 0), events }
        };
        for (bytes, kept) in [(BYTES_MAX / 2, 1), (BYTES_MAX / 2, 2), (1, 2), (2 * BYTES_MAX, 1)] {
            recent.keep(part(bytes));
            assert_eq!(recent.parts.len(), kept);
        }
        (0..2 * PARTS_MAX).for_each(|_| recent.keep(part(1)));
        assert_eq!((recent.parts.len(), recent.bytes), (PARTS_MAX, PARTS_MAX));
    }
}
