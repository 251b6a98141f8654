//! Watches keys, and returns their changes in whole revisions.

use std::collections::BTreeSet;

use raftkv_json_types::{ErrorCode, Event, Range, WatchError, WatchMark, WatchMessage};

use crate::error::{Error, Reason};
use crate::event_source::{EventSource, WatchStart};
use crate::http::Client;

/// The changes to a range, in order. If its member fails, or hangs for 3 s, a watch resumes on
/// another one.
#[derive(Debug)]
pub struct Watch {
    source: EventSource,
    /// The events whose revision is not complete yet.
    pending: Option<Update>,
    /// The keys in the caller's copy of the range. Only a watch from `watch_initial` tracks them.
    keys: Option<BTreeSet<Vec<u8>>>,
}

/// Events that belong together. After applying all of them, a copy of the range matches the store
/// at `revision`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Update {
    /// The revision to which the events lead.
    pub revision: u64,
    /// The changes of that revision, unless `is_reset` is set.
    pub events: Vec<Event>,
    /// Whether [`Client::watch_initial`] has started, or has started over. The events are then a
    /// put for each current key, and a delete for each earlier key that is gone. They have no
    /// `prev`.
    pub is_reset: bool,
}

impl Client {
    /// Watches a range, starting at `revision` or at the next change. The watch has begun when this
    /// returns, so it reports every later write. Retries indefinitely while no member is reachable.
    ///
    /// # Errors
    ///
    /// Fails as [`Watch::next`] does.
    ///
    /// # Examples
    ///
    /// ```
    /// # use raftkv_client::Range;
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = raftkv::Server::start(raftkv::Config::temporary()).await?;
    /// # let client = raftkv_client::Client::new(&server.addresses().client_url)?;
    /// let mut watch = client.watch(Range::Prefix("config/".into()), None).await?;
    /// let revision = client.put("config/color", "blue").await?;
    ///
    /// let update = watch.next().await?;
    /// assert_eq!(update.revision, revision);
    /// assert_eq!(update.events[0].key, b"config/color");
    /// # Ok(()) }
    /// ```
    pub async fn watch(&self, range: Range, revision: Option<u64>) -> Result<Watch, Error> {
        let source =
            EventSource::open(self, range, revision.map_or(WatchStart::NextChange, WatchStart::Revision)).await?;
        Ok(Watch { source, pending: None, keys: None })
    }

    /// Like [`Client::watch`], but the first update has the current keys. Use it to keep a copy of
    /// a range.
    ///
    /// If changes were compacted before they arrived, or the cluster was re-created, the next
    /// update [repairs the copy](Update::is_reset).
    ///
    /// # Errors
    ///
    /// Fails as [`Watch::next`] does.
    pub async fn watch_initial(&self, range: Range) -> Result<Watch, Error> {
        let source = EventSource::open(self, range, WatchStart::CurrentKeys).await?;
        Ok(Watch { source, pending: None, keys: Some(BTreeSet::new()) })
    }

    /// Like [`Client::watch_initial`], but starts over after each lost connection.
    ///
    /// The copy is then also repaired if the disks of all members were rolled back. Such a cluster
    /// keeps its ID and reuses its revisions, so a resumed watch would miss changes.
    ///
    /// # Errors
    ///
    /// Fails as [`Watch::next`] does.
    pub async fn watch_relisting(&self, range: Range) -> Result<Watch, Error> {
        let source = EventSource::open(self, range, WatchStart::AlwaysCurrentKeys).await?;
        Ok(Watch { source, pending: None, keys: Some(BTreeSet::new()) })
    }
}

impl Watch {
    /// Waits for the next revision that changes the range. Retries indefinitely while no member is
    /// reachable. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// - [`Error::Compacted`] if the history no longer has the next change, and [`Error::Rejected`]
    ///   if the cluster was re-created. [`Client::watch_initial`] starts over in both cases.
    /// - [`Error::Handshake`], [`Error::Unauthenticated`] or [`Error::Forbidden`] if the members
    ///   reject this client when it connects.
    /// - [`Error::Rejected`] if the user loses the permission during the watch.
    /// - [`Error::Unknown`] if an event cannot be parsed.
    pub async fn next(&mut self) -> Result<Update, Error> {
        loop {
            let message = self.source.next().await?;
            if let Some(mut update) = self.collect(message)? {
                self.track_keys(&mut update);
                return Ok(update);
            }
        }
    }

    /// Returns the ID of the cluster that has sent the latest update, as [`Client::cluster_id`] does.
    pub fn cluster_id(&self) -> Option<&str> {
        self.source.cluster_id()
    }

    /// Continues with another client of the same cluster, without losing a change. Use it after
    /// [`Error::Handshake`], if the certificates or the secret have been replaced.
    ///
    /// # Errors
    ///
    /// Fails as [`Watch::next`] does.
    pub async fn reconnect(&mut self, client: &Client) -> Result<(), Error> {
        self.source.reconnect(client).await
    }

    /// Adds a message to the pending update. Returns that update once it is complete.
    fn collect(&mut self, message: WatchMessage) -> Result<Option<Update>, Error> {
        match message {
            WatchMessage::Reset(WatchMark { revision }) => {
                self.pending = Some(Update { revision, events: Vec::new(), is_reset: true });
                Ok(None)
            }
            WatchMessage::Change(event) => {
                let empty = Update { revision: event.revision, events: Vec::new(), is_reset: false };
                self.pending.get_or_insert(empty).events.push(event);
                Ok(None)
            }
            // A member sends a progress message after each revision, and never within one. So the
            // pending update is complete.
            WatchMessage::Progress(_) => Ok(self.pending.take()),
            WatchMessage::Error(WatchError { code, detail }) => {
                let why = Reason::new(detail, Some(&code));
                Err(if code == ErrorCode::Compacted.as_str() { Error::Compacted(why) } else { Error::Rejected(why) })
            }
        }
    }

    /// Records the keys that the caller has after an update. Adds deletes to a reset, so that the
    /// caller can apply it like any other update.
    fn track_keys(&mut self, update: &mut Update) {
        let Some(keys) = &mut self.keys else { return };
        let earlier = if update.is_reset { std::mem::take(keys) } else { BTreeSet::new() };
        for event in &update.events {
            if event.put.is_some() {
                keys.insert(event.key.clone());
            } else {
                keys.remove(&event.key);
            }
        }
        for key in earlier.difference(keys) {
            update.events.push(Event { revision: update.revision, key: key.clone(), put: None, prev: None });
        }
    }
}
