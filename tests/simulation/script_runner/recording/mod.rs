//! Divides the observations of an experiment into the steps that the site plays.
//!
//! A step is a command that changes something, the messages of one millisecond, or a wait. It
//! includes the changes that follow from it. `docs/lab/README.md` gives the reasons for the
//! rules.

mod format;

use std::collections::BTreeSet;

use raft::eraftpb::{Message, MessageType};

use self::format::{Client, Kind, Network, Reading, State, Step, Transmission};
use crate::world::message_rules::is_periodic;
use crate::world::observer::Observation;
use crate::world::{Millis, World};

/// The comment in a script that leaves the commands before it out of the recording.
const START_COMMENT: &str = "# The site plays the experiment from here.";
/// The comment in a script that shows only the result of the commands up to the next empty line.
const SUMMARY_COMMENT: &str = "# The site plays this as one step.";
/// The comment in a script that begins the answer.
const ANSWER_COMMENT: &str = "# Answer";
/// A change belongs to the last step if it follows within one delivery and two disk writes.
const EFFECT_MILLIS_MAX: Millis = 3;
/// A command that ends after this much silence gets a step, to show that nothing has happened.
const SILENCE_MILLIS_MAX: Millis = 1000;

/// The steps of an experiment so far.
#[derive(Default)]
pub struct Recording {
    steps: Vec<Step>,
    state: State,
    is_answer: bool,
    /// The commands of the current summary so far.
    summary: Option<Vec<String>>,
    /// The readings that belong to the next step.
    readings: Vec<Reading>,
    /// When the current command began.
    began: Millis,
    /// A message that repeats one of these is left out.
    sent: Vec<Transmission>,
}

impl Recording {
    pub fn on_comment(&mut self, line: &str, world: &World) {
        if line == START_COMMENT {
            self.readings.splice(..0, self.steps.drain(..).flat_map(|step| step.readings));
            self.state.clients.clear();
            self.push_step(Kind::Start, "start", world.now());
        }
        if line == SUMMARY_COMMENT {
            self.summary = Some(Vec::new());
        }
        if let Some(commands) = self.summary.take_if(|_| line.is_empty()) {
            self.state.network = Network::read(world);
            self.push_step(Kind::Summary, &commands.join(", "), world.now());
        }
        self.is_answer |= line.starts_with(ANSWER_COMMENT);
    }

    pub fn before_command(&mut self, command: &str, world: &mut World) {
        self.began = world.now();
        // The traffic of the cluster's start and of the check in `agree` would only distract.
        if command != "agree" && !self.steps.is_empty() {
            world.start_observing();
        }
    }

    pub fn after_command(&mut self, command: &str, world: &mut World) {
        if let Some(commands) = &mut self.summary {
            assert!(command != "agree", "an empty line must end the commands after: {SUMMARY_COMMENT}");
            commands.push(command.to_owned());
            return self.apply_all(world);
        }
        match command {
            "agree" => {}
            "rewind" => self.add_first_step(Kind::Rewind, "rewind", world),
            _ if self.steps.is_empty() => self.add_first_step(Kind::Start, "start", world),
            _ if world.now() == self.began => self.add_instant_command(command, world),
            _ => self.add_lasting_command(command, world),
        }
    }

    /// Names each step of messages after those that remain, and returns the content of the file.
    pub fn into_javascript(mut self, name: &str) -> String {
        remove_routine_messages(&mut self.steps);
        for step in self.steps.iter_mut().filter(|step| step.kind == Kind::Messages) {
            let kinds = BTreeSet::from_iter(step.messages.iter().map(|message| message.kind));
            step.title = Vec::from_iter(kinds).join(", ");
        }
        format::javascript(name, &self.steps)
    }

    /// Shows the state of a new world, without the way there.
    fn add_first_step(&mut self, kind: Kind, title: &str, world: &mut World) {
        let now = world.now();
        // After a rewind, the clients that waited at the mark are waiting again.
        let earlier = self.steps.iter().rfind(|step| step.at <= now);
        let clients = earlier.map(|step| step.state.clients.clone()).unwrap_or_default();
        self.state = State { clients, network: Network::read(world), ..State::default() };
        self.sent.clear();
        self.readings.clear();
        world.start_observing();
        self.apply_all(world);
        self.push_step(kind, title, now);
    }

    /// Adds a command that takes no time, such as a fault.
    fn add_instant_command(&mut self, command: &str, world: &mut World) {
        let before = self.state.clone();
        self.apply_all(world);
        let changes_only_network = self.state == before;
        self.state.network = Network::read(world);
        if self.state == before {
            return;
        }
        // Several commands often set up one fault.
        let is_answer = self.is_answer;
        let last = self.last_step();
        if changes_only_network && last.kind == Kind::Command && last.is_answer == is_answer {
            last.title += &format!(", {command}");
            self.last_step().state = self.state.clone();
        } else {
            self.push_step(Kind::Command, command, world.now());
        }
    }

    /// Adds a command during which the members run.
    fn add_lasting_command(&mut self, command: &str, world: &mut World) {
        // A new command may repeat a read or a campaign, which is worth seeing again.
        self.sent.retain(|sent| sent.is_routine || sent.kind.starts_with("AppendEntries"));
        let mut observations = world.stop_observing();
        // A change cannot be the effect of a message that is sent in the same millisecond.
        observations.sort_by_key(|(at, observation)| (*at, matches!(observation, Observation::Sent { .. })));
        for (at, observation) in observations {
            match observation {
                Observation::Sent { message, is_lost } => self.add_message(at, &message, is_lost),
                Observation::Dropped { message } => self.drop_message(&message),
                Observation::Request { .. } => {
                    self.apply(at, observation);
                    self.push_step(Kind::Command, command, at);
                }
                Observation::Timer { .. } => {
                    self.apply(at, observation);
                    if let Some(last) = self.steps.last_mut().filter(|last| at <= last.at + EFFECT_MILLIS_MAX) {
                        last.readings.append(&mut self.readings);
                    }
                }
                Observation::Memory { .. } | Observation::Stored { .. } | Observation::Response { .. } => {
                    self.apply(at, observation);
                    self.add_change(at);
                }
            }
        }
        if world.now() > self.last_step().at + SILENCE_MILLIS_MAX {
            self.wait_until(world.now());
        }
    }

    fn apply_all(&mut self, world: &mut World) {
        for (at, observation) in world.stop_observing() {
            self.apply(at, observation);
        }
    }

    fn apply(&mut self, at: Millis, observation: Observation) {
        match observation {
            Observation::Request { client, member, text } => {
                self.state.clients.insert(client, Client { id: client, member, request: text, response: None });
            }
            Observation::Response { client, text } => {
                // The request may be from before the start of the recording.
                self.state.clients.entry(client).and_modify(|client| client.response = Some(text));
            }
            Observation::Memory { member, memory } => self.state.members.entry(member).or_default().memory = memory,
            Observation::Stored { member, stored } => self.state.members.entry(member).or_default().stored = stored,
            Observation::Timer { member, timer } => self.readings.push(Reading { at, member, timer }),
            Observation::Sent { .. } | Observation::Dropped { .. } => {}
        }
    }

    fn add_change(&mut self, at: Millis) {
        let state = self.state.clone();
        let last = self.last_step();
        if last.state == state {
            return;
        }
        if at <= last.at + EFFECT_MILLIS_MAX {
            last.state = state;
        } else {
            self.wait_until(at);
        }
    }

    /// Adds a wait, or extends the last one.
    fn wait_until(&mut self, at: Millis) {
        if let Some(wait) = self.steps.pop_if(|last| last.kind == Kind::Wait && last.is_answer == self.is_answer) {
            self.readings.splice(..0, wait.readings);
        }
        self.push_step(Kind::Wait, "wait", at);
    }

    fn add_message(&mut self, at: Millis, message: &Message, is_lost: bool) {
        let sent = Transmission::new(message, is_lost);
        let is_routine_reply = message.msg_type == MessageType::MsgHeartbeatResponse && is_periodic(message);
        if self.sent.contains(&sent) || is_routine_reply {
            return;
        }
        let last = self.last_step();
        if last.kind != Kind::Messages || last.at != at {
            self.push_step(Kind::Messages, "", at);
        }
        self.sent.push(sent.clone());
        self.last_step().messages.push(sent);
    }

    fn drop_message(&mut self, message: &Message) {
        let dropped = Transmission::new(message, false);
        let recent = self.steps.iter_mut().filter(|step| step.at + EFFECT_MILLIS_MAX >= self.began);
        if let Some(sent) = recent.flat_map(|step| &mut step.messages).rfind(|sent| **sent == dropped) {
            sent.is_lost = true;
        }
    }

    fn push_step(&mut self, kind: Kind, title: &str, at: Millis) {
        let (title, state) = (title.to_owned(), self.state.clone());
        let readings = std::mem::take(&mut self.readings);
        self.steps.push(Step { kind, title, at, is_answer: self.is_answer, messages: Vec::new(), readings, state });
    }

    fn last_step(&mut self) -> &mut Step {
        self.steps.last_mut().expect("the first command has added a step")
    }
}

/// Removes the routine messages that neither change their receiver nor get a reply. A round of
/// heartbeats stays if it follows the start or a command, to show whom the leader reaches.
fn remove_routine_messages(steps: &mut Vec<Step>) {
    for position in (1..steps.len()).rev() {
        let next_messages = steps.get(position + 1).map(|next| next.messages.clone()).unwrap_or_default();
        let [previous, step] = steps.get_disjoint_mut([position - 1, position]).expect("both steps exist");
        let follows_command = matches!(previous.kind, Kind::Start | Kind::Command);
        step.messages.retain(|message| {
            let has_effect = previous.state.members.get(&message.to) != step.state.members.get(&message.to);
            let has_reply = next_messages.iter().any(|reply| (reply.from, reply.to) == (message.to, message.from));
            !message.is_routine || has_effect || has_reply || (follows_command && message.kind == "Heartbeat")
        });
        if step.kind == Kind::Messages && step.messages.is_empty() {
            previous.state = step.state.clone();
            let removed = steps.remove(position);
            if let Some(next) = steps.get_mut(position).filter(|next| next.kind != Kind::Rewind) {
                next.readings.splice(..0, removed.readings);
            }
        }
    }
}
