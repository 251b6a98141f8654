//! The commands. Each has a file with its arguments and its implementation.

mod auth;
mod backup;
mod bench;
mod cert;
mod compact;
mod completions;
mod config;
mod del;
mod demo;
mod export;
mod export_etcd;
mod get;
mod health;
mod history;
mod import;
mod incr;
mod inspect;
mod leader;
mod lease;
mod list;
mod list_backups;
mod lock;
mod man;
mod member;
mod put;
mod recover;
mod restore;
mod revert;
mod role;
mod secret;
mod serve;
mod status;
#[cfg(test)]
mod tests;
mod ttl;
mod txn;
mod undo;
mod unmark;
mod user;
mod verify;
mod watch;

use clap::Subcommand;

pub use self::serve::Serve;
use super::client::{Group, Remote, Request};
use super::error::{CommandError, Result};
use super::printer::{Output, Printer};

/// Defines `Command` from a list of variants whose arguments have a method `run`.
macro_rules! commands {
    ($($name:ident($arguments:ty),)*) => {
        #[derive(Debug, Subcommand)]
        pub enum Command {
            $($name($arguments),)*
            Completions(completions::Completions),
            Man(man::Man),
        }

        impl Command {
            /// Runs the command. `definition` describes the whole command line, for completions and
            /// man pages.
            pub fn run(self, definition: fn() -> clap::Command) -> Result<()> {
                match self {
                    $(Command::$name(arguments) => arguments.run(),)*
                    Command::Completions(completions) => completions.run(definition()),
                    Command::Man(man) => man.run(definition()),
                }
            }
        }
    };
}

commands! {
    Demo(demo::Demo),
    Config(Box<config::ShowConfig>),
    Put(Remote<put::Put>),
    Get(Remote<get::Get>),
    Del(Remote<del::Del>),
    List(Remote<list::List>),
    Watch(Remote<watch::Watch>),
    History(Remote<history::History>),
    Undo(Remote<undo::Undo>),
    Revert(Remote<revert::Revert>),
    Txn(Remote<txn::Txn>),
    Incr(Remote<incr::Incr>),
    Ttl(Remote<ttl::Ttl>),
    Lease(Remote<Group<lease::Command>>),
    Lock(Remote<lock::Lock>),
    Compact(Remote<compact::Compact>),
    Member(Remote<Group<member::Command>>),
    Leader(Remote<Group<leader::Command>>),
    Status(Remote<status::ShowStatus>),
    Health(Remote<health::Health>),
    Verify(Remote<verify::Verify>),
    Secret(secret::Secret),
    Cert(cert::Cert),
    User(Remote<Group<user::Command>>),
    Role(Remote<Group<role::Command>>),
    Auth(Remote<Group<auth::Command>>),
    Backup(Remote<backup::Backup>),
    ListBackups(list_backups::ListBackups),
    Restore(restore::Restore),
    Export(Remote<export::Export>),
    Import(Remote<import::Import>),
    Inspect(inspect::Inspect),
    Recover(recover::Recover),
    Unmark(unmark::Unmark),
    Bench(bench::Bench),
}
