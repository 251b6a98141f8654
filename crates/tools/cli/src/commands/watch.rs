//! `raftkv watch`.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

use clap::Args;
use raftkv_client::{Client, Event};

use super::{ClientCommand, CommandError, Printer, Result};
use crate::error::warn;
use crate::keys::OneKey;

const EXAMPLES: &str = "\
COMMAND runs once for each change, in order. It gets the new value on stdin, and the variables RAFTKV_EVENT (put or
delete), RAFTKV_EVENT_KEY and RAFTKV_EVENT_REVISION. If it fails, the watch prints a warning and continues.

Examples:
  raftkv watch config/db
  raftkv watch config/ --prefix --initial
  raftkv watch config/nginx --initial -- sh -c '[ $RAFTKV_EVENT = put ] && cat > nginx.conf && nginx -s reload'";

/// Print the changes of a key or a prefix, or run a command for each
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Watch {
    #[command(flatten)]
    key: OneKey,

    /// Start at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,

    /// First report each existing key as a put, and then all later changes
    ///
    /// If the watch falls behind a compaction, it starts over with a put for each current key, and
    /// a delete for each key that is gone.
    #[arg(long, conflicts_with = "revision")]
    initial: bool,

    /// Run this command instead of printing
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl ClientCommand for Watch {
    const ALLOWS_TRUNCATION: bool = true;

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let range = self.key.range();
        let mut handle = |event: &Event| match &self.command[..] {
            [] => out.event(event),
            [program, arguments @ ..] => run(Command::new(program).args(arguments), event),
        };
        let mut watch = if self.initial {
            // A watch retries without end. A script that needs the current keys must instead get an
            // error after --timeout, as from any other read.
            client.list(&range, true, None, 1, None).await?;
            client.watch_initial(range).await?
        } else {
            client.watch(range, self.revision).await?
        };
        let mut is_first = true;
        loop {
            let update = watch.next().await?;
            if update.is_reset && !is_first {
                warn(format_args!(
                    "the watch cannot resume, and may have missed changes; reporting all watched keys again as of \
                     revision {}",
                    update.revision
                ));
            }
            is_first = false;
            update.events.iter().try_for_each(&mut handle)?;
        }
    }
}

/// Runs the user's command for one event, and waits for it.
fn run(command: &mut Command, event: &Event) -> Result<()> {
    let program = command.get_program().display().to_string();
    let failed = |error: io::Error| CommandError::Usage(format!("cannot run {program}: {error}"));
    // A variable cannot hold a zero byte.
    let pieces = Vec::from_iter(event.key.split(|byte| *byte == 0));
    let key = pieces.join(&b"\\0"[..]);
    command.env("RAFTKV_EVENT", event.kind());
    command.env("RAFTKV_EVENT_KEY", OsStr::from_bytes(&key));
    command.env("RAFTKV_EVENT_REVISION", event.revision.to_string());
    let mut child = command.stdin(Stdio::piped()).spawn().map_err(failed)?;
    let value = event.put.as_ref().map_or(&[][..], |put| &put.value);
    // The command need not read the value.
    child.stdin.take().expect("stdin is piped").write_all(value).ok();
    let status = child.wait().map_err(failed)?;
    if !status.success() {
        warn(format_args!(
            "{program} has failed for revision {} ({status}); the watch continues without a retry",
            event.revision
        ));
    }
    Ok(())
}
