//! Gives a tip for a command line that would work with another tool, usually etcdctl.
//!
//! clap guesses by spelling, so it offers `--key`, the TLS key, for `--keys-only`. etcdctl's
//! commands and flags get tips instead of aliases, because etcdctl's output and exit codes differ
//! from ours.

use std::ffi::OsStr;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Stands for an argument that is neither a flag nor expected.
const EXTRA: &str = "<EXTRA>";
/// Stands for any command that takes `--endpoints`.
const CLIENT: &str = "<CLIENT>";

/// The flags with which users try to select a server. `--host` comes from other databases.
const ADDRESS_FLAGS: &[&str] = &["--port", "--host", "--listen", "--advertise-client", "--cluster", "--data-dir"];

/// Each entry has commands, words and a tip. The tip applies if one of the commands fails at one
/// of the words.
///
/// An empty list matches everything. A word such as `<VALUE>` is an argument that is missing or
/// invalid.
const TIPS: &[(&[&str], &[&str], &str)] = &[
    (&["start", "run", "server"], &[], "to start a server, run 'raftkv' without a command"),
    (&["endpoint"], &[], "use 'raftkv health' or 'raftkv status', or 'raftkv verify' to compare the members' data"),
    (&["snapshot"], &[], "use 'raftkv backup FILE', 'raftkv restore FILE' or 'raftkv inspect FILE'"),
    (&["compaction"], &[], "use 'raftkv compact REVISION'"),
    (&["defrag"], &[], "to discard the history and free its disk space, use 'raftkv compact 0s --erase'"),
    (&["alarm"], &[], "'raftkv status' lists all problems, each with its remedy"),
    (&["move-leader"], &[], "use 'raftkv leader transfer ID'"),
    (&["elect"], &[], "use 'raftkv lock NAME -- COMMAND'"),
    (&["make-mirror"], &[], "to copy the keys once, use 'raftkv export' and 'raftkv import'"),
    (&["check"], &[], "use 'raftkv bench'"),
    (&["lease"], &["keep-alive"], "use 'raftkv lease renew ID --keep-alive'"),
    (&["lease"], &["timetolive"], "use 'raftkv lease get ID'"),
    (&["user"], &["grant-role", "revoke-role"], "use 'raftkv user grant USER ROLE' or 'raftkv user revoke USER ROLE'"),
    (&["role"], &["grant-permission", "revoke-permission"], "use 'raftkv role grant' or 'raftkv role revoke'"),
    (&["member"], &["--peer-urls"], "use 'raftkv member add URL' or 'raftkv member update ID URL'"),
    (&["get"], &["--keys-only", "--limit"], "use 'raftkv list PREFIX', which has --keys-only and --limit"),
    (&["get", "list"], &["--count-only"], "use 'raftkv list PREFIX --count'"),
    (&["get", "list"], &["--sort-by", "--order"], "keys come in ascending order; for another, sort '-o json'"),
    (&["get"], &["--hex"], "'-o json' prints binary data in base64"),
    (&["get"], &["--print-value-only"], "'raftkv get KEY' prints only the value"),
    (&["get"], &["--consistency"], "reads are linearizable unless you add --stale"),
    (&["get", "list"], &["--rev"], "use '--at REVISION'"),
    (&["watch"], &["--rev"], "use '--revision REVISION'"),
    (
        &["get", "del", "watch"],
        &["-r", "--recursive", "--from-key", EXTRA],
        "to select several keys, use 'PREFIX --prefix'",
    ),
    (&["undo", "import"], &[EXTRA], "to select some of the keys, use '--prefix PREFIX'"),
    (&["lock", "watch"], &[EXTRA], "to run a command, put '--' before it"),
    (&["put", "del", "watch"], &["--prev-kv"], "'raftkv history KEY' shows the previous values"),
    (&["put"], &["<VALUE>"], "to read the value from stdin, use 'raftkv put KEY --file -'"),
    (&["put"], &["--ignore-lease"], "name the lease again with --lease; 'raftkv get KEY -o json' shows it"),
    (&["txn"], &["-i", "--interactive"], "write the transaction as JSON, as 'raftkv txn --help' shows"),
    (
        &["undo"],
        &["<REVISION>"],
        "'raftkv history KEY' shows the revisions of a key, and 'raftkv revert KEY' restores it",
    ),
    (
        &["restore"],
        &["--name", "--initial-cluster", "--initial-advertise-peer-urls", "--initial-cluster-token"],
        "restore on one machine with only --data-dir; each member gets its other flags when it starts",
    ),
    (&[CLIENT], ADDRESS_FLAGS, "to select a server, use '--endpoints HOST:PORT' with its client port"),
    (&["serve"], &[CLIENT], "put the command first, and select a server with '--endpoints HOST:PORT'"),
    (&["bench"], ADDRESS_FLAGS, "to select a server, use 'raftkv bench http://HOST:PORT'"),
    (&[], &["-w", "--write-out"], "use '-o json' or '-o table'"),
    (&[], &["--command-timeout", "--dial-timeout"], "use '--timeout TIME'"),
    (&[], &["--insecure-skip-tls-verify"], "raftkv always verifies the server; use --cacert or --secret-file"),
    (&[], &["--password"], "use --password-file or RAFTKV_PASSWORD, because other users can see arguments"),
];

/// Replaces clap's guesses if the error of `command` shows a known habit.
pub fn add_tips(mut error: clap::Error, definition: &Command, command: &OsStr) -> clap::Error {
    let is_client = |name: &OsStr| {
        let mut flags = definition.find_subcommand(name).into_iter().flat_map(Command::get_arguments);
        flags.any(|flag| flag.get_long() == Some("endpoints"))
    };
    let words = match error.get(ContextKind::InvalidArg).or(error.get(ContextKind::InvalidSubcommand)) {
        Some(ContextValue::String(arg)) if error.kind() == ErrorKind::UnknownArgument && !arg.starts_with('-') => {
            if is_client(arg.as_ref()) {
                vec![EXTRA, CLIENT]
            } else {
                vec![EXTRA]
            }
        }
        Some(ContextValue::String(arg)) => vec![arg.as_str()],
        Some(ContextValue::Strings(missing)) => missing.iter().map(String::as_str).collect(),
        _ => Vec::new(),
    };

    let mut tips = Vec::new();
    for &(commands, triggers, tip) in TIPS {
        let is_named = |name: &&str| command == *name || (*name == CLIENT && is_client(command));
        let has_command = commands.is_empty() || commands.iter().any(is_named);
        let has_word =
            triggers.is_empty() || triggers.iter().any(|trigger| words.iter().any(|word| is_same(word, trigger)));
        if has_command && has_word {
            tips.push(tip.into());
        }
    }
    if tips.is_empty() {
        return error;
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    error.remove(ContextKind::SuggestedSubcommand);
    // Remove the usage line, too, because it would show the flag that clap has guessed.
    if error.remove(ContextKind::SuggestedArg).is_some() {
        error.remove(ContextKind::Usage);
    }
    error
}

/// Compares two words. A flag may have one dash or two.
fn is_same(word: &str, other: &str) -> bool {
    word.trim_start_matches('-') == other.trim_start_matches('-')
}
