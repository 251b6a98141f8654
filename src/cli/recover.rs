//! `raftkv recover`.

use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use super::exit::{complain, printed_line};
use super::restore::NewStore;
use crate::offline::Survivor;

const EXAMPLES: &str = "\
Use this only if a majority of the members is lost for good. If their disks still exist, put them into other machines
instead: that loses nothing.

If several members are left, take the directory with the highest term, and among equal ones the highest entry:
  raftkv inspect /var/lib/raftkv

Then rescue it, start it, and let the other machines join it with empty directories:
  raftkv recover --data-dir /var/lib/raftkv
  raftkv --data-dir /var/lib/raftkv
  raftkv --join http://10.0.0.1:9121";

/// Start a new cluster from one surviving data directory, after the majority is lost
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Recover {
    /// The data directory of a member that does not run
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    new_store: NewStore,
}

impl Recover {
    pub fn run(self) -> ExitCode {
        match Survivor::finish(&self.data_dir) {
            Ok(None) => {}
            Ok(Some(old)) => {
                let old = old.display();
                return printed_line(format_args!(
                    "the interrupted rescue is complete now; the old files are in {old}"
                ));
            }
            Err(error) => return complain(error, 1),
        }
        let survivor = match Survivor::open(&self.data_dir) {
            Ok(survivor) => survivor,
            Err(error) => return complain(error, 1),
        };
        if let Err(error) = explain(&survivor) {
            return complain(format_args!("print what may be lost: {error}"), 1);
        }
        if !self.yes {
            if !io::stdin().is_terminal() {
                return complain("this needs a confirmation: run it in a terminal, or add --yes", 2);
            }
            match confirm() {
                Ok(true) => {}
                Ok(false) => return complain("nothing was changed", 1),
                Err(error) => return complain(format_args!("ask for confirmation: {error}"), 1),
            }
        }
        match survivor.rescue(self.new_store.bump_revision) {
            Ok((summary, old)) => {
                let (dir, old) = (self.data_dir.display(), old.display());
                printed_line(format_args!(
                    "{summary} rescued; start it with: raftkv --data-dir {dir}\nThe old files are in {old}. Delete them \
                     when you no longer need them."
                ))
            }
            Err(error) => complain(error, 1),
        }
    }
}

/// Explains what may be lost.
fn explain(survivor: &Survivor) -> io::Result<()> {
    let (member, meta) = (survivor.member(), &survivor.saved.meta);
    let others: Vec<String> = meta.members.iter().filter(|other| other.id != member).map(describe).collect();
    let mut err = io::stderr().lock();
    for corruption in &survivor.saved.corruption {
        writeln!(err, "Damaged: {corruption}")?;
    }
    if !survivor.saved.corruption.is_empty() {
        writeln!(err, "Writes after the damage may be missing. Another directory or a backup may have more.")?;
    }
    writeln!(
        err,
        "This founds a new cluster with the data of member {member}, up to entry {} of term {}.\n\
         - Writes that only the lost members had are lost, although they were acknowledged.\n\
         - The other members must not run any more: {}.\n\
           Each one stops when it reaches the new cluster. Those that do not reach it may still have a majority, and\n\
           accept writes that this cluster will never have.\n\
         - They join again with empty directories.",
        meta.index,
        meta.term,
        if others.is_empty() { "there are none".to_owned() } else { others.join(", ") }
    )
}

fn confirm() -> io::Result<bool> {
    let mut err = io::stderr().lock();
    write!(err, "Type yes to go on: ")?;
    err.flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim() == "yes")
}

fn describe(member: &raftkv_log::Member) -> String {
    let urls: Vec<String> = member.urls.iter().map(ToString::to_string).collect();
    format!("member {} at {}", member.id, urls.join(" and "))
}
