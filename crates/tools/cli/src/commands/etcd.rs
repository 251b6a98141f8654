//! `raftkv etcd`. [`raftkv_config::etcd`] translates the settings.

use std::ffi::OsString;
use std::io::{self, Write};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, Command};
use raftkv_config::etcd::{self, NAME, describe_settings, flags_in};
use raftkv_config::sources::{SERVE_COMMAND, Variables};

use crate::error::{Result, printed};

/// Start a server with etcd's flags, ETCD_* variables or configuration file
///
/// Running the binary under the name etcd does the same. RAFTKV_* variables configure features that
/// etcd lacks, such as backups. This command does not convert etcd's data: see `raftkv restore
/// --help`.
#[derive(Debug, Args)]
#[command(after_help = describe_settings(), disable_help_flag = true)]
pub struct Etcd {
    /// The flags of etcd 3.4 to 3.7
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub flags: Vec<String>,
}

pub fn print_help() -> Result<()> {
    let help = Etcd::augment_args(Command::new("raftkv etcd")).term_width(0).render_long_help();
    printed(io::stdout().write_all(help.to_string().as_bytes()))
}

pub fn print_version(variables: &Variables) -> Result<()> {
    // Installers parse the first line.
    let (etcd, own) = (etcd::version(variables), env!("CARGO_PKG_VERSION"));
    printed(io::stdout().write_all(format!("etcd Version: {etcd}\nraftkv Version: {own}\n").as_bytes()))
}

/// Returns the arguments for clap if `typed` selects this command. Go's syntax for flags differs
/// from clap's, so a `--` makes clap pass the flags through unparsed.
pub fn normalize(typed: &[OsString]) -> Option<Vec<OsString>> {
    Some(["raftkv", NAME, "--"].map(OsString::from).into_iter().chain(flags_in(typed)?.iter().cloned()).collect())
}

/// Points to this command if `raftkv serve` has failed on one of etcd's flags. `args` are
/// normalized, so `args[1]` is the command.
pub fn suggest_command(mut error: clap::Error, args: &[OsString]) -> clap::Error {
    if args[1] == SERVE_COMMAND
        && error.kind() == ErrorKind::UnknownArgument
        && let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg)
        && flag.starts_with('-')
        && etcd::is_setting(flag.trim_start_matches('-').split('=').next().unwrap_or_default())
    {
        let tip = "this is an etcd flag; to start with etcd's flags, use 'raftkv etcd'";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        error.remove(ContextKind::Usage);
    }
    error
}
