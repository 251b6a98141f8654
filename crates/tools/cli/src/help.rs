//! The overview that `raftkv --help` prints: the commands, grouped by task, and some examples.
//! Also fits the text after a command's flags to the terminal.

use clap::Command;

/// The headings with their commands. The common ones come first.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Common commands", &["serve", "put", "get", "del", "list", "watch", "status", "demo"]),
    ("Coordinate applications", &["txn", "incr", "ttl", "lease", "lock"]),
    ("History and undo", &["history", "undo", "revert", "compact"]),
    ("Run a cluster", &["member", "leader", "clients", "health", "config", "etcd"]),
    ("Secure a cluster", &["secret", "cert", "user", "role", "auth"]),
    ("Back up and restore", &["backup", "restore", "list-backups", "delete-backups"]),
    ("Copy keys", &["export", "import"]),
    ("Check and repair", &["verify", "inspect", "recover", "unmark"]),
    ("Other commands", &["bench", "completions", "man"]),
];

/// The help is wrapped at this column, unless the terminal is narrower.
pub const COLUMNS_MAX: usize = 120;

/// `tests/e2e/cli/help.rs` runs these commands in order.
pub const EXAMPLES: &str = "\
Without a command, raftkv starts a server: `raftkv --id 1` is `raftkv serve --id 1`.
The flags of etcd's raftexample work unchanged.

Examples:
  Start one member, with its data in ./raftkv-default:
    raftkv
  In another terminal, write a key, and print its value and its changes:
    raftkv put user/1 Ann
    raftkv get user/1
    raftkv history user/1
  Print all keys with a prefix, and then each change until you press Ctrl-C:
    raftkv watch user/ --prefix --initial
  Check the cluster's health, and save a backup:
    raftkv status
    raftkv backup first.backup
  Start a throwaway member on free ports, for a test:
    raftkv --temporary
  Try a cluster of three members on this machine:
    raftkv demo

`raftkv help COMMAND` describes a command and its flags.";

/// Replaces the single list of commands in the program's help with one list per group.
pub fn group_commands(program: Command) -> Command {
    let lists = GROUPS.map(|(heading, names)| render_group(&program, heading, names)).join("\n");
    let style = *program.get_styles().get_header();
    let options_heading = format!("{style}Options:{style:#}");
    let sections = ["{about}\n", "{usage-heading} {usage}\n", &lists, &options_heading, "{options}{after-help}"];
    program.help_template(sections.join("\n"))
}

/// Unwraps the paragraphs of the help text that follows the flags, in all commands.
///
/// The text is wrapped in the source, and clap wraps each line again to fit the terminal. That
/// would leave ragged lines.
pub fn join_lines(mut command: Command) -> Command {
    if let Some(text) = command.get_after_help().map(ToString::to_string) {
        command = command.after_help(join_paragraphs(&text));
    }
    if let Some(text) = command.get_after_long_help().map(ToString::to_string) {
        command = command.after_long_help(join_paragraphs(&text));
    }
    command.mut_subcommands(join_lines)
}

/// Joins the lines of each paragraph. Indented lines are examples or lists, so they stay separate,
/// unless a line is so long that it must have been wrapped in the source.
fn join_paragraphs(text: &str) -> String {
    const WRAPPED_CHARS_MIN: usize = 100;
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut joined = String::new();
    let mut previous = "";
    for line in text.lines() {
        let is_table_row = previous.starts_with("  -");
        let is_prose = indent(previous) == 0 || (previous.len() >= WRAPPED_CHARS_MIN && !is_table_row);
        if is_prose && !previous.is_empty() && !line.is_empty() && indent(line) == indent(previous) {
            joined.extend([" ", line.trim_start()]);
        } else {
            joined.extend([if joined.is_empty() { "" } else { "\n" }, line]);
        }
        previous = line;
    }
    joined
}

/// clap has one heading for all subcommands, so each group is rendered as a command of its own.
fn render_group(program: &Command, heading: &'static str, names: &[&'static str]) -> String {
    let mut group = Command::new("group")
        .subcommand_help_heading(heading)
        .help_template("{all-args}")
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .max_term_width(COLUMNS_MAX);
    for &name in names {
        let about = program.find_subcommand(name).and_then(Command::get_about).expect("a command with a description");
        group = group.subcommand(Command::new(name).about(about.clone()));
    }
    group.render_help().ansi().to_string()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn paragraphs_are_joined_and_examples_are_not() {
        let long = "x".repeat(100);
        let text = format!("One\ntwo.\n\nExamples:\n  {long}\n  y:\n    raftkv a\n    raftkv b");
        assert_eq!(join_paragraphs(&text), format!("One two.\n\nExamples:\n  {long} y:\n    raftkv a\n    raftkv b"));
        let table = format!("  --a  {long}\n  --b  y");
        assert_eq!(join_paragraphs(&table), table);
    }

    /// clap would break a longer command, which then could not be copied.
    #[test]
    fn example_commands_fit_into_80_columns() {
        let mut too_long = Vec::new();
        for command in crate::Cli::command().get_subcommands() {
            let text = command.get_after_long_help().or(command.get_after_help()).map(ToString::to_string);
            let is_command = |line: &&str| {
                ["raftkv ", "curl "].iter().any(|start| line.starts_with("  ") && line.trim_start().starts_with(start))
            };
            too_long.extend(
                text.unwrap_or_default().lines().filter(is_command).filter(|line| line.len() > 80).map(str::to_owned),
            );
        }
        assert!(too_long.is_empty(), "{too_long:#?}");
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let program = crate::Cli::command();
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut defined = Vec::from_iter(visible.map(Command::get_name));
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }
}
