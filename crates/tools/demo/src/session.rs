//! Runs the commands that the user types. [`crate::language`] parses them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raftkv_base::blocking;
use raftkv_base::message::escape;
use raftkv_client::{Client, Error, Position, RaftRole};
use tokio::signal::unix::Signal;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::IDS;
use super::member::DemoMember;
use super::network::Network;
use super::terminal::{PROMPT, Terminal};
use crate::language::{
    Action, COMMANDS, DemoCommand, DemoRequest, Members, NetworkChange, RequestTarget, split_command, split_line,
};

/// How long a request may block the prompt. The request then continues in the background.
const FOREGROUND_TIME_MAX: Duration = Duration::from_secs(1);

/// A request is rejected while this many wait in the background.
const BACKGROUND_REQUESTS_MAX: usize = 100;

pub struct DemoSession {
    members: [DemoMember; 3],
    network: Arc<Network>,
    terminal: Terminal,
    /// The requests in the background. Each returns the line to print.
    background: JoinSet<String>,
}

/// What follows a successful command.
enum AfterCommand {
    Print(String),
    Continue,
    Quit,
}

impl DemoSession {
    pub fn new(members: [DemoMember; 3], network: Arc<Network>) -> Self {
        DemoSession { members, network, terminal: Terminal::open(), background: JoinSet::new() }
    }

    /// Runs commands until the user quits. `exits` signals that a child process has changed its state.
    pub async fn run(mut self, mut exits: Signal) -> io::Result<()> {
        while let Some(line) = self.next_line(&mut exits).await? {
            // The lab (`docs/lab.md`) runs the same commands on a simulated cluster. A line that is
            // copied from one of its scripts begins with the prompt.
            let line = line.trim_start().trim_start_matches(PROMPT);
            let commands = Vec::from_iter(split_line(line));
            for (position, command) in commands.iter().enumerate() {
                let ends_line = position + 1 == commands.len();
                match self.execute(command, ends_line).await {
                    Ok(AfterCommand::Print(text)) => self.terminal.print(&text)?,
                    Ok(AfterCommand::Continue) => {}
                    Ok(AfterCommand::Quit) => return Ok(()),
                    Err(why) => {
                        self.terminal.print(&format!("error: {}", escape(why.as_bytes(), &[])))?;
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Waits for a line, and prints what happens meanwhile.
    async fn next_line(&mut self, exits: &mut Signal) -> io::Result<Option<String>> {
        self.terminal.prompt()?;
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.background.join_next() => {
                    if let Some(response) = blocking::outcome(ended) {
                        self.terminal.print(&response)?;
                    }
                }
                _ = exits.recv() => {
                    for message in self.members.iter_mut().filter_map(DemoMember::notice_exit) {
                        self.terminal.print(&message)?;
                    }
                }
                line = self.terminal.read_line() => return Ok(line),
            }
        }
    }

    async fn execute(&mut self, command: &str, ends_line: bool) -> Result<AfterCommand, String> {
        let (name, arguments) = split_command(command);
        let states = IDS.map(|id| (id, self.network.faults().process(id))).into();
        let members = Members { states, leader: leader(&self.network).await };
        match DemoCommand::parse(name, &arguments, &members)? {
            DemoCommand::Request(request, target) => self.request(command, request, target, ends_line).await,
            DemoCommand::Network(change) => self.change_network(change).map(AfterCommand::Print),
            DemoCommand::Process(action, id) => {
                let member = self.members.iter_mut().find(|member| member.id == id).expect("the parser has found it");
                act(member, action).await.map_err(|error| format!("cannot {name} member {id}: {error}"))?;
                Ok(AfterCommand::Print(self.describe(id)))
            }
            DemoCommand::Status => Ok(AfterCommand::Print(status(&self.network).await)),
            DemoCommand::Help => Ok(AfterCommand::Print(COMMANDS.to_owned())),
            DemoCommand::Quit => Ok(AfterCommand::Quit),
        }
    }

    fn change_network(&self, change: NetworkChange) -> Result<String, String> {
        let affected = match change {
            NetworkChange::Isolate(id) | NetworkChange::Reconnect(id) => vec![id],
            NetworkChange::Cut(_) | NetworkChange::ReconnectAll => IDS.to_vec(),
        };
        let mut partitions = self.network.faults().partitions;
        partitions.apply(change)?;
        self.network.change(|faults| faults.partitions = partitions);
        let lines = Vec::from_iter(affected.into_iter().map(|id| self.describe(id)));
        Ok(lines.join("\n"))
    }

    fn describe(&self, id: u64) -> String {
        format!("member {id} is {}", self.network.faults().describe(id))
    }

    async fn request(
        &mut self,
        command: &str,
        request: DemoRequest,
        target: RequestTarget,
        ends_line: bool,
    ) -> Result<AfterCommand, String> {
        if self.background.len() >= BACKGROUND_REQUESTS_MAX {
            return Err(format!("{BACKGROUND_REQUESTS_MAX} requests are waiting; try again when they have ended"));
        }
        let url = self.network.url(target.member);
        let mut response = Box::pin(async move { send(&url, request).await.unwrap_or_else(|error| error.to_string()) });
        let next = if target.is_background {
            AfterCommand::Continue
        } else if !self.terminal.is_interactive || !ends_line {
            // As in the lab, the next command must see the effect of this one.
            return Ok(AfterCommand::Print(response.await));
        } else if let Ok(text) = timeout(FOREGROUND_TIME_MAX, &mut response).await {
            return Ok(AfterCommand::Print(text));
        } else {
            AfterCommand::Print(format!("waiting for member {} in the background", target.member))
        };
        let command = command.trim_end_matches(['&', ' ']).to_owned();
        self.background.spawn(async move { format!("{command}: {}", response.await) });
        Ok(next)
    }
}

/// Sends a request to one member, and returns the response as the lab would print it.
async fn send(url: &str, request: DemoRequest) -> Result<String, Error> {
    let client = Client::new(url)?;
    let found = match request {
        DemoRequest::Put { key, value } => {
            client.put(key, value).await?;
            return Ok("done".to_owned());
        }
        DemoRequest::Get { key, is_stale: false } => client.get(key).await?,
        DemoRequest::Get { key, is_stale: true } => client.get_stale(key).await?,
    };
    Ok(found.map_or("nothing".to_owned(), |found| escape(&found.value, &[])))
}

async fn act(member: &mut DemoMember, action: Action) -> io::Result<()> {
    match action {
        Action::Freeze => member.freeze()?,
        Action::Thaw => member.thaw()?,
        Action::Kill => member.kill().await,
        Action::Start => member.start().await?,
        Action::Restart => {
            member.kill().await;
            member.start().await?;
        }
    }
    Ok(())
}

/// Returns the leader with the highest term.
async fn leader(network: &Network) -> Option<u64> {
    let leaders = network.positions().await.into_iter().filter(|(_, position)| position.role == RaftRole::Leader);
    leaders.max_by_key(|(_, position)| position.term).map(|(id, _)| id)
}

/// Returns a line about each member.
pub async fn status(network: &Network) -> String {
    let positions = network.positions().await;
    let mut lines = Vec::new();
    for id in IDS {
        let mut state = network.faults().describe(id);
        if let Some(Position { role, term, stored, committed, .. }) = positions.get(&id) {
            let role = format!("{role:?}").to_lowercase();
            state += &format!(", {role} in term {term}, {stored} entries stored, {committed} committed");
        }
        lines.push(format!("member {id}  {}  {state}", network.url(id)));
    }
    lines.join("\n")
}
