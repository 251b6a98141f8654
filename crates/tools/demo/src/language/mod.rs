//! The commands that `raftkv demo` shares with the lab, the interactive simulation in
//! `docs/lab.md`.
//!
//! This module parses a command, finds the members that it names, and rejects a command that would
//! do nothing. The demo then runs the command on real processes, and the lab runs it in the
//! simulation. Each error is a message for the user.

mod members;
mod partitions;

pub use self::members::{Members, ProcessState, RequestTarget};
pub use self::partitions::{NetworkChange, Partitions};

/// The help text for the shared commands.
pub const COMMANDS: &str = include_str!("../../commands.txt").trim_ascii_end();

/// The help text for the commands that only the lab has. The lab parses those commands itself.
pub const LAB_COMMANDS: &str = include_str!("../../lab-commands.txt").trim_ascii_end();

/// One of [`COMMANDS`].
pub enum DemoCommand {
    Request(DemoRequest, RequestTarget),
    Network(NetworkChange),
    Process(Action, u64),
    Status,
    Help,
    Quit,
}

/// What a client asks of a member.
pub enum DemoRequest {
    Put { key: String, value: String },
    Get { key: String, is_stale: bool },
}

/// What happens to the process of a member.
#[derive(Clone, Copy)]
pub enum Action {
    Freeze,
    Thaw,
    Kill,
    Start,
    Restart,
}

impl DemoCommand {
    /// Parses the command `name`, for a cluster with these members.
    pub fn parse(name: &str, arguments: &[&str], members: &Members) -> Result<Self, String> {
        use ProcessState::{Down, Frozen, Running};
        let command = match (name, arguments) {
            ("put" | "get", _) => parse_request(name, arguments, members)?,
            ("partition", [member]) => DemoCommand::Network(NetworkChange::Isolate(members.find(member)?)),
            ("partition", _) => DemoCommand::Network(parse_groups(arguments, members)?),
            ("reconnect", []) => DemoCommand::Network(NetworkChange::ReconnectAll),
            ("reconnect", [member]) => DemoCommand::Network(NetworkChange::Reconnect(members.find(member)?)),
            ("freeze", [member]) => DemoCommand::Process(Action::Freeze, members.find_in(member, &[Running])?),
            ("thaw", [member]) => DemoCommand::Process(Action::Thaw, members.find_in(member, &[Frozen])?),
            ("kill", [member]) => DemoCommand::Process(Action::Kill, members.find_in(member, &[Running, Frozen])?),
            ("start", [member]) => DemoCommand::Process(Action::Start, members.find_in(member, &[Down])?),
            ("restart", [member]) => DemoCommand::Process(Action::Restart, members.find(member)?),
            ("status", []) => DemoCommand::Status,
            ("help", []) => DemoCommand::Help,
            ("quit", []) => DemoCommand::Quit,
            _ if is_lab_command(name) => return Err(format!("`{name}` works only in the lab; see docs/lab.md")),
            _ if is_command(name) => return Err(usage(name)),
            _ => return Err(format!("unknown command `{name}`; `help` lists the commands")),
        };
        Ok(command)
    }
}

fn parse_request(name: &str, arguments: &[&str], members: &Members) -> Result<DemoCommand, String> {
    let (arguments, target) = members.split_target(arguments)?;
    let request = match (name, arguments) {
        ("put", &[key, value]) => DemoRequest::Put { key: key.to_owned(), value: value.to_owned() },
        ("get", &[key]) => DemoRequest::Get { key: key.to_owned(), is_stale: false },
        ("get", &[key, "stale"]) => DemoRequest::Get { key: key.to_owned(), is_stale: true },
        _ => return Err(usage(name)),
    };
    Ok(DemoCommand::Request(request, target))
}

/// Parses groups such as `1 2 | 3` into the links between them.
fn parse_groups(arguments: &[&str], members: &Members) -> Result<NetworkChange, String> {
    let groups = Vec::from_iter(arguments.split(|word| *word == "|"));
    if groups.len() < 2 || groups.iter().any(|group| group.is_empty()) {
        return Err(usage("partition"));
    }
    let mut links = Vec::new();
    let mut in_earlier_groups = Vec::new();
    for group in groups {
        let group = members.find_all(group)?;
        for &one in &group {
            for &other in &in_earlier_groups {
                links.extend([(one, other), (other, one)]);
            }
        }
        in_earlier_groups.extend(group);
    }
    Ok(NetworkChange::Cut(links))
}

/// Returns the commands on a line.
pub fn split_line(line: &str) -> impl Iterator<Item = &str> {
    line.split(';').map(str::trim).filter(|command| !command.is_empty())
}

/// Returns the name and the arguments of a command.
pub fn split_command(command: &str) -> (&str, Vec<&str>) {
    let mut words = command.split_whitespace();
    let name = words.next().unwrap_or_default();
    (name, words.collect())
}

/// Returns whether the demo or the lab has a command with this name.
pub fn is_command(name: &str) -> bool {
    !forms(COMMANDS, name).is_empty() || is_lab_command(name)
}

/// Returns whether only the lab has a command with this name.
pub fn is_lab_command(name: &str) -> bool {
    !forms(LAB_COMMANDS, name).is_empty()
}

/// Returns the error for a command with the wrong arguments.
pub fn usage(name: &str) -> String {
    let forms = [forms(COMMANDS, name), forms(LAB_COMMANDS, name)].concat();
    format!("usage: {}", forms.join(", or "))
}

/// Returns the forms of a command, such as `kill N`, from the first column of a help text.
fn forms(reference: &'static str, name: &str) -> Vec<&'static str> {
    let rows = reference.lines().filter_map(|line| line.strip_prefix("  "));
    let first_column = rows.filter_map(|row| row.split("  ").next());
    first_column.filter(|form| form.split(' ').next() == Some(name)).collect()
}
