//! Subscriptions to Sentinel's channels, through which clients learn of a new master.
//!
//! raftkv has no general publish/subscribe. A Sentinel client may subscribe to any name, as with
//! Redis Sentinel. Any other client gets an error, because it would wait forever for its messages.
//! The two differ in their first subscription, which for a Sentinel client names a Sentinel event.

use std::collections::BTreeSet;
use std::future::pending;

use bytes::Bytes;
use raftkv_memory_budget::Account;
use tokio::sync::watch;

use super::glob;
use super::resp::Frame;
use super::sentinel::{Endpoint, Sentinel};

/// The events that Redis Sentinel publishes for every new master. Most clients wait for the first.
/// node-redis never receives it, because its pattern lacks the sign, and reacts to the second.
const SWITCH_MASTER: &str = "+switch-master";
const NEW_REPLICA: &str = "+slave";

/// StackExchange.Redis subscribes to this channel on every server, also on a Sentinel.
const DOTNET_CHANNEL: &[u8] = b"__Booksleeve_MasterChanged";

/// Sentinel's events. The name of a channel is `+` or `-`, and one of these.
const EVENTS: &str = "switch-master sdown odown tilt slave replica sentinel dup-sentinel reset-master reboot monitor \
    set new-epoch try-failover vote-for-leader elected-leader selected-slave promoted-slave convert-to-slave \
    role-change config-update-from fix-slave-config failover-detected failover-end failover-end-for-timeout \
    failover-state-select-slave failover-state-send-slaveof-noone failover-state-reconf-slaves slave-reconf-sent \
    slave-reconf-inprog slave-reconf-done replica-reconf-done";

/// Maximum number of subscriptions per connection, and maximum length of a name or pattern.
/// Beyond these, a command fails.
const SUBSCRIPTIONS_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 64;

/// Whether a subscription names one channel, or is a glob pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriptionKind {
    Channel,
    Pattern,
}

impl SubscriptionKind {
    fn matches(self, name: &[u8], channel: &[u8]) -> bool {
        match self {
            SubscriptionKind::Channel => name == channel,
            SubscriptionKind::Pattern => glob::matches(name, channel) == Some(true),
        }
    }

    fn is_for_sentinel(self, name: &[u8]) -> bool {
        let mut channels = EVENTS.split(' ').flat_map(|event| ["+", "-"].map(|sign| format!("{sign}{event}")));
        // Some clients omit the sign. But `monitor` or `config*` is more likely an application's own name.
        let lacks_sign = EVENTS.split(' ').any(|event| event.contains('-') && event.as_bytes() == name);
        name == DOTNET_CHANNEL || lacks_sign || channels.any(|channel| self.matches(name, channel.as_bytes()))
    }

    /// Returns the reply for one name. `count` is the number of subscriptions afterwards.
    fn confirm(self, action: &str, name: Frame, count: usize) -> Frame {
        let prefix = if self == SubscriptionKind::Pattern { "p" } else { "" };
        Frame::Push(vec![Frame::text(format!("{prefix}{action}")), name, Frame::Integer(count as i64)])
    }
}

/// The subscriptions of one connection.
#[derive(Debug, Default)]
pub struct Subscriptions {
    names: BTreeSet<(SubscriptionKind, Bytes)>,
    master: Option<watch::Receiver<Option<Endpoint>>>,
    /// The master at the last message, or at the first subscription.
    announced: Option<Endpoint>,
}

impl Subscriptions {
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    pub fn memory_bytes(&self) -> usize {
        self.names.len() * (NAME_BYTES_MAX + 2 * size_of::<(SubscriptionKind, Bytes)>())
    }

    /// Waits for a new master, and returns the messages about it. A slow client skips to the newest
    /// master, so nothing accumulates. It is cancel safe.
    pub async fn next_messages(&mut self, sentinel: &Sentinel, account: &Account) -> Frame {
        if self.is_empty() {
            return pending().await;
        }
        let Some(master) = &mut self.master else { return pending().await };
        let changed = master.wait_for(|master| *master != self.announced).await;
        let new = changed.expect("the sentinel has the sender").clone().expect("a master is only ever replaced");
        let old = self.announced.replace(new.clone()).unwrap_or_else(|| new.clone());

        let (from, to) = (format!("{} {}", old.host, old.port), format!("{} {}", new.host, new.port));
        let replica = format!("slave {}:{} {from} @ ", old.host, old.port);
        let mut messages = Vec::new();
        for name in sentinel.names(account) {
            let switch = [&name, format!(" {from} {to}").as_bytes()].concat();
            messages.extend(self.messages(SWITCH_MASTER, switch.into()));
            let demotion = [replica.as_bytes(), &name, format!(" {to}").as_bytes()].concat();
            messages.extend(self.messages(NEW_REPLICA, demotion.into()));
        }
        Frame::Sequence(messages)
    }

    /// Returns a message with `text` for each subscription that matches `channel`.
    fn messages(&self, channel: &'static str, text: Bytes) -> impl Iterator<Item = Frame> {
        let matching = self.names.iter().filter(move |(kind, name)| kind.matches(name, channel.as_bytes()));
        matching.map(move |(kind, name)| {
            let mut message = match kind {
                SubscriptionKind::Channel => vec![Frame::text("message")],
                SubscriptionKind::Pattern => vec![Frame::text("pmessage"), Frame::Bulk(name.clone())],
            };
            message.extend([Frame::text(channel), Frame::Bulk(text.clone())]);
            Frame::Push(message)
        })
    }

    /// `SUBSCRIBE channel …` and `PSUBSCRIBE pattern …`
    pub fn subscribe(&mut self, sentinel: &Sentinel, kind: SubscriptionKind, names: &[Bytes]) -> Frame {
        if self.names.len() + names.len() > SUBSCRIPTIONS_MAX {
            return Frame::unsupported(format!("a connection can have at most {SUBSCRIPTIONS_MAX} subscriptions"));
        }
        if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
            return Frame::unsupported(format!("a channel or pattern must have at most {NAME_BYTES_MAX} bytes"));
        }
        if self.is_empty() {
            if !names.iter().any(|name| kind.is_for_sentinel(name)) {
                let reason = "raftkv does not have channels, except those of Sentinel, such as +switch-master";
                return Frame::unsupported(reason);
            }
            let master = sentinel.watch_master();
            self.announced = master.borrow().clone();
            self.master = Some(master);
        }

        let mut replies = Vec::with_capacity(names.len());
        for name in names {
            // A slice would keep the whole read buffer in memory.
            self.names.insert((kind, Bytes::copy_from_slice(name)));
            replies.push(kind.confirm("subscribe", Frame::Bulk(name.clone()), self.names.len()));
        }
        Frame::Sequence(replies)
    }

    /// `UNSUBSCRIBE [channel …]` and `PUNSUBSCRIBE [pattern …]`
    pub fn unsubscribe(&mut self, kind: SubscriptionKind, names: &[Bytes]) -> Frame {
        let subscribed = &mut self.names;
        let names = match names {
            [] => subscribed.iter().filter(|(other, _)| *other == kind).map(|(_, name)| name.clone()).collect(),
            names => names.to_vec(),
        };
        if names.is_empty() {
            return kind.confirm("unsubscribe", Frame::Nil, subscribed.len());
        }

        let mut replies = Vec::with_capacity(names.len());
        for name in names {
            subscribed.remove(&(kind, name.clone()));
            replies.push(kind.confirm("unsubscribe", Frame::Bulk(name), subscribed.len()));
        }
        Frame::Sequence(replies)
    }
}
