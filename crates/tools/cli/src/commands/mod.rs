//! The commands. Each has a file with its arguments and its implementation.

mod auth;
mod backup;
pub mod bench;
mod cert;
mod clients;
mod compact;
mod completions;
mod config;
mod del;
mod delete_backups;
mod demo;
pub mod etcd;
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
mod mode_flag;
mod private_output;
mod put;
mod recover;
mod restore;
mod revert;
mod role;
mod secret;
mod serve;
mod signals;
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
mod watch_files;

use clap::Subcommand;

pub use self::serve::Serve;
use crate::client::{ClientCommand, CommandGroup, RemoteCommand};
use crate::error::{CommandError, Result};
use crate::printer::{OutputFormat, Printer};

// `raftkv --help` lists the commands in this order. `RemoteCommand` adds the flags for a
// connection.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    Demo(demo::Demo),
    Config(Box<config::ShowConfig>),
    Put(RemoteCommand<put::Put>),
    Get(RemoteCommand<get::Get>),
    Del(RemoteCommand<del::Del>),
    List(RemoteCommand<list::List>),
    Watch(RemoteCommand<watch::Watch>),
    History(RemoteCommand<history::History>),
    Undo(RemoteCommand<undo::Undo>),
    Revert(RemoteCommand<revert::Revert>),
    Txn(RemoteCommand<txn::Txn>),
    Incr(RemoteCommand<incr::Incr>),
    Ttl(RemoteCommand<ttl::Ttl>),
    Lease(RemoteCommand<CommandGroup<lease::LeaseCommand>>),
    Lock(RemoteCommand<lock::Lock>),
    Compact(RemoteCommand<compact::Compact>),
    Member(RemoteCommand<CommandGroup<member::MemberCommand>>),
    Leader(RemoteCommand<CommandGroup<leader::LeaderCommand>>),
    Status(RemoteCommand<status::ShowStatus>),
    Clients(RemoteCommand<clients::Clients>),
    Health(RemoteCommand<health::Health>),
    Verify(RemoteCommand<verify::Verify>),
    Secret(secret::Secret),
    Cert(cert::Cert),
    User(RemoteCommand<CommandGroup<user::UserCommand>>),
    Role(RemoteCommand<CommandGroup<role::RoleCommand>>),
    Auth(RemoteCommand<CommandGroup<auth::AuthCommand>>),
    Backup(RemoteCommand<backup::Backup>),
    ListBackups(list_backups::ListBackups),
    DeleteBackups(delete_backups::DeleteBackups),
    Restore(restore::Restore),
    Export(RemoteCommand<export::Export>),
    Import(RemoteCommand<import::Import>),
    Inspect(inspect::Inspect),
    Recover(recover::Recover),
    Unmark(unmark::Unmark),
    Bench(bench::Bench),
    Completions(completions::Completions),
    Man(man::Man),
}

impl CliCommand {
    /// Runs the command. `definition` describes the whole command line, for completions and man
    /// pages.
    pub fn run(self, definition: fn() -> clap::Command) -> Result<()> {
        match self {
            CliCommand::Demo(command) => command.run(),
            CliCommand::Config(command) => command.run(),
            CliCommand::Put(command) => command.run(),
            CliCommand::Get(command) => command.run(),
            CliCommand::Del(command) => command.run(),
            CliCommand::List(command) => command.run(),
            CliCommand::Watch(command) => command.run(),
            CliCommand::History(command) => command.run(),
            CliCommand::Undo(command) => command.run(),
            CliCommand::Revert(command) => command.run(),
            CliCommand::Txn(command) => command.run(),
            CliCommand::Incr(command) => command.run(),
            CliCommand::Ttl(command) => command.run(),
            CliCommand::Lease(command) => command.run(),
            CliCommand::Lock(command) => command.run(),
            CliCommand::Compact(command) => command.run(),
            CliCommand::Member(command) => command.run(),
            CliCommand::Leader(command) => command.run(),
            CliCommand::Status(command) => command.run(),
            CliCommand::Clients(command) => command.run(),
            CliCommand::Health(command) => command.run(),
            CliCommand::Verify(command) => command.run(),
            CliCommand::Secret(command) => command.run(),
            CliCommand::Cert(command) => command.run(),
            CliCommand::User(command) => command.run(),
            CliCommand::Role(command) => command.run(),
            CliCommand::Auth(command) => command.run(),
            CliCommand::Backup(command) => command.run(),
            CliCommand::ListBackups(command) => command.run(),
            CliCommand::DeleteBackups(command) => command.run(),
            CliCommand::Restore(command) => command.run(),
            CliCommand::Export(command) => command.run(),
            CliCommand::Import(command) => command.run(),
            CliCommand::Inspect(command) => command.run(),
            CliCommand::Recover(command) => command.run(),
            CliCommand::Unmark(command) => command.run(),
            CliCommand::Bench(command) => command.run(),
            CliCommand::Completions(command) => command.run(definition()),
            CliCommand::Man(command) => command.run(definition()),
        }
    }
}
