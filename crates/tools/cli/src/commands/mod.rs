//! The commands. Each has a file with its arguments and its implementation.

mod auth;
mod backup;
pub mod bench;
mod cert;
mod compact;
mod completions;
mod config;
mod del;
mod delete_backups;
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
use crate::client::{Group, Remote, Request};
use crate::demo::Demo;
use crate::error::{CommandError, Result};
use crate::printer::{Output, Printer};

// `raftkv --help` lists the commands in this order. `Remote` adds the flags for a connection.
#[derive(Debug, Subcommand)]
pub enum Command {
    Demo(Demo),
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
    DeleteBackups(delete_backups::DeleteBackups),
    Restore(restore::Restore),
    Export(Remote<export::Export>),
    Import(Remote<import::Import>),
    Inspect(inspect::Inspect),
    Recover(recover::Recover),
    Unmark(unmark::Unmark),
    Bench(bench::Bench),
    Completions(completions::Completions),
    Man(man::Man),
}

impl Command {
    /// Runs the command. `definition` describes the whole command line, for completions and man
    /// pages.
    pub fn run(self, definition: fn() -> clap::Command) -> Result<()> {
        match self {
            Command::Demo(command) => command.run(),
            Command::Config(command) => command.run(),
            Command::Put(command) => command.run(),
            Command::Get(command) => command.run(),
            Command::Del(command) => command.run(),
            Command::List(command) => command.run(),
            Command::Watch(command) => command.run(),
            Command::History(command) => command.run(),
            Command::Undo(command) => command.run(),
            Command::Revert(command) => command.run(),
            Command::Txn(command) => command.run(),
            Command::Incr(command) => command.run(),
            Command::Ttl(command) => command.run(),
            Command::Lease(command) => command.run(),
            Command::Lock(command) => command.run(),
            Command::Compact(command) => command.run(),
            Command::Member(command) => command.run(),
            Command::Leader(command) => command.run(),
            Command::Status(command) => command.run(),
            Command::Health(command) => command.run(),
            Command::Verify(command) => command.run(),
            Command::Secret(command) => command.run(),
            Command::Cert(command) => command.run(),
            Command::User(command) => command.run(),
            Command::Role(command) => command.run(),
            Command::Auth(command) => command.run(),
            Command::Backup(command) => command.run(),
            Command::ListBackups(command) => command.run(),
            Command::DeleteBackups(command) => command.run(),
            Command::Restore(command) => command.run(),
            Command::Export(command) => command.run(),
            Command::Import(command) => command.run(),
            Command::Inspect(command) => command.run(),
            Command::Recover(command) => command.run(),
            Command::Unmark(command) => command.run(),
            Command::Bench(command) => command.run(),
            Command::Completions(command) => command.run(definition()),
            Command::Man(command) => command.run(definition()),
        }
    }
}
