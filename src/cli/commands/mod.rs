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
mod ttl;
mod txn;
mod unmark;
mod user;
mod verify;
mod watch;

use clap::Subcommand;

use super::client::{Remote, Request};
use super::error::{CommandError, Result};
use super::printer::{Output, Printer};

#[derive(Debug, Subcommand)]
pub enum Command {
    Serve(Box<serve::Serve>),
    Demo(demo::Demo),
    Config(Box<config::ShowConfig>),
    Put(Remote<put::Put>),
    Get(Remote<get::Get>),
    Del(Remote<del::Del>),
    List(Remote<list::List>),
    Watch(Remote<watch::Watch>),
    History(Remote<history::History>),
    Revert(Remote<revert::Revert>),
    Txn(Remote<txn::Txn>),
    Incr(Remote<incr::Incr>),
    Ttl(Remote<ttl::Ttl>),
    Lease(Remote<lease::Lease>),
    Lock(Remote<lock::Lock>),
    Compact(Remote<compact::Compact>),
    Member(Remote<member::Member>),
    Leader(Remote<leader::Leader>),
    Status(Remote<status::ShowStatus>),
    Health(Remote<health::Health>),
    Verify(Remote<verify::Verify>),
    Secret(secret::Secret),
    Cert(cert::Cert),
    User(Remote<user::User>),
    Role(Remote<role::Role>),
    Auth(Remote<auth::Auth>),
    Backup(Remote<backup::Backup>),
    ListBackups(list_backups::ListBackups),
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
            Command::Serve(serve) => serve.run(),
            Command::Demo(demo) => demo.run(),
            Command::Config(config) => config.run(),
            Command::Put(put) => put.run(),
            Command::Get(get) => get.run(),
            Command::Del(del) => del.run(),
            Command::List(list) => list.run(),
            Command::Watch(watch) => watch.run(),
            Command::History(history) => history.run(),
            Command::Revert(revert) => revert.run(),
            Command::Txn(txn) => txn.run(),
            Command::Incr(incr) => incr.run(),
            Command::Ttl(ttl) => ttl.run(),
            Command::Lease(lease) => lease.run(),
            Command::Lock(lock) => lock.run(),
            Command::Compact(compact) => compact.run(),
            Command::Member(member) => member.run(),
            Command::Leader(leader) => leader.run(),
            Command::Status(status) => status.run(),
            Command::Health(health) => health.run(),
            Command::Verify(verify) => verify.run(),
            Command::Secret(secret) => secret.run(),
            Command::Cert(cert) => cert.run(),
            Command::User(user) => user.run(),
            Command::Role(role) => role.run(),
            Command::Auth(auth) => auth.run(),
            Command::Backup(backup) => backup.run(),
            Command::ListBackups(list) => list.run(),
            Command::Restore(restore) => restore.run(),
            Command::Export(export) => export.run(),
            Command::Import(import) => import.run(),
            Command::Inspect(inspect) => inspect.run(),
            Command::Recover(recover) => recover.run(),
            Command::Unmark(unmark) => unmark.run(),
            Command::Bench(bench) => bench.run(),
            Command::Completions(completions) => completions.run(definition()),
            Command::Man(man) => man.run(definition()),
        }
    }
}
