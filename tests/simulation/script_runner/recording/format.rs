//! The steps of a recording, and their file, which `docs/lab/recording.js` reads.
//!
//! A line for each step is followed by a line for each message, and for each thing that has changed.
//! The lines are JSON within a JavaScript call, because a page at a `file:` URL cannot fetch data.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use serde::Serialize;

use crate::script_runner::event_log::Timer;
use crate::script_runner::log_table::Stored;
use crate::world::message_rules::{self, is_periodic};
use crate::world::observer::Memory;
use crate::world::{Millis, World};

pub struct Step {
    pub kind: Kind,
    pub title: String,
    pub at: Millis,
    /// The reader must answer the question before seeing this step.
    pub is_answer: bool,
    pub messages: Vec<Transmission>,
    /// The changes of the election timers since the previous step, in order.
    pub readings: Vec<Reading>,
    /// The state at the end of the step.
    pub state: State,
}

/// A member's election timer from this time on.
pub struct Reading {
    pub at: Millis,
    pub member: u64,
    pub timer: Option<Timer>,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Start,
    Rewind,
    Command,
    /// Commands with all their effects, but without their messages.
    Summary,
    Messages,
    Wait,
}

#[derive(Clone, Default, PartialEq)]
pub struct State {
    pub members: BTreeMap<u64, Member>,
    pub clients: BTreeMap<u64, Client>,
    pub network: Network,
}

#[derive(Clone, Default, PartialEq)]
pub struct Member {
    pub memory: Memory,
    pub stored: Stored,
}

/// A client, which makes one request.
#[derive(Clone, PartialEq, Serialize)]
pub struct Client {
    pub id: u64,
    pub member: u64,
    pub request: String,
    pub response: Option<String>,
}

/// The faults of the network.
#[derive(Clone, Default, PartialEq, Serialize)]
pub struct Network {
    /// The sender and the receiver of each blocked link.
    cut: Vec<[u64; 2]>,
    rules: Vec<String>,
}

impl Network {
    pub fn read(world: &World) -> Self {
        let cut = world.net.cut.iter().map(|link| [link.from, link.to]).collect();
        Network { cut, rules: world.message_rules.describe() }
    }
}

/// A message, and whether it arrives.
#[derive(Clone, PartialEq, Serialize)]
pub struct Transmission {
    pub from: u64,
    pub to: u64,
    pub kind: &'static str,
    fields: String,
    #[serde(rename = "lost")]
    pub is_lost: bool,
    /// A periodic heartbeat, or an append without entries.
    #[serde(skip)]
    pub is_routine: bool,
}

impl Transmission {
    pub fn new(message: &Message, is_lost: bool) -> Self {
        let Message { from, to, msg_type, .. } = *message;
        let (kind, fields) = match msg_type {
            MessageType::MsgPropose => ("Forward", String::new()),
            _ => (message_rules::name(msg_type), message_rules::fields(message)),
        };
        let is_routine = is_periodic(message) || (msg_type == MessageType::MsgAppend && message.entries.is_empty());
        Transmission { from, to, kind, fields, is_lost, is_routine }
    }
}

/// One line of the file.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Line<'a> {
    Step {
        number: usize,
        kind: Kind,
        title: &'a str,
        millis: Millis,
        answer: bool,
    },
    Message(&'a Transmission),
    Network(&'a Network),
    Client(&'a Client),
    Timer {
        member: u64,
        /// The time, the elapsed ticks and the timeout, which is 0 if the member has no timer.
        readings: Vec<(Millis, u64, u64)>,
    },
    Entry {
        index: u64,
        term: u64,
        holds: &'a str,
    },
    Member {
        id: u64,
        #[serde(flatten)]
        memory: Memory,
        term: u64,
        vote: u64,
        /// The term of each entry, from index 1 on.
        log: Vec<u64>,
    },
}

pub fn javascript(name: &str, steps: &[Step]) -> String {
    let mut text = format!("recordings.set('{name}', [\n");
    let empty = State::default();
    for (position, step) in steps.iter().enumerate() {
        let before = match step.kind {
            Kind::Start | Kind::Rewind => &empty,
            Kind::Command | Kind::Summary | Kind::Messages | Kind::Wait => &steps[position - 1].state,
        };
        let millis = step.at - steps[0].at;
        let heading =
            Line::Step { number: position + 1, kind: step.kind, title: &step.title, millis, answer: step.is_answer };
        text += &format!("{},\n", json(&heading));
        let messages = step.messages.iter().map(Line::Message);
        for line in messages.chain(changes(before, &step.state)).chain(timers(step, steps[0].at)) {
            text += &format!("  {},\n", json(&line));
        }
    }
    text + "]);\n"
}

fn json(line: &Line<'_>) -> String {
    serde_json::to_string(line).expect("a line has only numbers and strings")
}

fn changes<'a>(before: &State, after: &'a State) -> Vec<Line<'a>> {
    let mut lines = Vec::new();
    if after.network != before.network {
        lines.push(Line::Network(&after.network));
    }
    let known = entries(before);
    for ((index, term), holds) in entries(after) {
        if !known.contains_key(&(index, term)) {
            lines.push(Line::Entry { index, term, holds });
        }
    }
    for (id, member) in &after.members {
        if before.members.get(id) != Some(member) {
            let Stored { term, vote, ref entries, .. } = member.stored;
            assert!(entries.is_empty() || entries.contains_key(&1), "the player cannot show a compacted log");
            let log = entries.values().map(|(term, _)| *term).collect();
            lines.push(Line::Member { id: *id, memory: member.memory, term, vote, log });
        }
    }
    for (id, client) in &after.clients {
        if before.clients.get(id) != Some(client) {
            lines.push(Line::Client(client));
        }
    }
    lines
}

/// Returns a line for each election timer that changes in a step.
fn timers(step: &Step, start: Millis) -> Vec<Line<'_>> {
    let shows_only_result = matches!(step.kind, Kind::Start | Kind::Rewind | Kind::Summary);
    let mut by_member = BTreeMap::<u64, Vec<_>>::new();
    for reading in &step.readings {
        let readings = by_member.entry(reading.member).or_default();
        if shows_only_result {
            readings.clear();
        }
        let Timer { elapsed, timeout } = reading.timer.unwrap_or_default();
        readings.push((reading.at.saturating_sub(start), elapsed, timeout));
    }
    by_member.into_iter().map(|(member, readings)| Line::Timer { member, readings }).collect()
}

/// Returns what the entries of all members hold, by index and term.
fn entries(state: &State) -> BTreeMap<(u64, u64), &str> {
    let entries = state.members.values().flat_map(|member| &member.stored.entries);
    entries.map(|(index, (term, holds))| ((*index, *term), holds.as_str())).collect()
}
