//! Command failures, and the exit codes that report them.

use std::fmt::Display;
use std::io::{self, Write};

use raftkv_base::message::printable;
use raftkv_client::{Error, HandshakeFailure};
use raftkv_copy::CopyError;

pub const FAILED: u8 = 1;
pub const USAGE: u8 = 2;
const NOT_APPLIED: u8 = 3;
const UNKNOWN: u8 = 4;
const LOCK_LOST: u8 = 5;
const STALE: u8 = 6;

pub const CLIENT_EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  the key does not exist, a condition failed, keys still differ, or
     `status` or `verify` found a problem
  2  invalid arguments
  3  not applied: nothing was changed
  4  the outcome is unknown or could not be printed: a write may have been
     applied";

pub type Result<T, E = CommandError> = std::result::Result<T, E>;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("{0}{hint}", hint = hint(.0))]
    Client(#[from] Error),
    /// No endpoint has responded, so the endpoints may be wrong.
    #[error("{cause}{tip}")]
    Unreachable { cause: Box<CommandError>, tip: String },
    #[error("{0}")]
    Usage(String),
    /// Any other failure with the exit code 1.
    #[error("{0}")]
    Failed(String),
    /// The command failed after some of its writes were applied.
    #[error("{0}")]
    Partial(String),
    /// The failure is already printed, for example by a child process. This is its exit code.
    #[error("the command has exited with {0}")]
    Reported(u8),
    #[error("the lock was lost while the command ran: {0}")]
    LockLost(Error),
    /// The directory of `watch --once` has a whole revision, but maybe not the current one.
    #[error("{0}")]
    Stale(String),
    #[error("the check has failed: {}", .0.join("; "))]
    Unhealthy(Vec<String>),
    /// A file or an S3 object cannot be accessed. Nothing was changed in the cluster.
    #[error("{0}")]
    File(String),
    /// Backups cannot be accessed. Nothing was changed in the cluster.
    #[error(transparent)]
    Backup(Box<raftkv_backup::Error>),
    #[error("cannot write to stdout: {0}")]
    Output(#[from] io::Error),
    #[error("cannot start the runtime: {0}")]
    Runtime(io::Error),
}

impl CommandError {
    pub fn usage(why: impl Display) -> Self {
        CommandError::Usage(why.to_string())
    }

    pub fn failed(why: impl Display) -> Self {
        CommandError::Failed(why.to_string())
    }

    pub fn no_key(key: &str) -> Self {
        Error::NotFound(format!("the key {key:?} does not exist").into()).into()
    }

    /// Suggests `--from` if the error says that the wanted revision or time is compacted.
    pub fn suggest_backups(error: Error) -> Self {
        raftkv_copy::suggest_backups(error).into()
    }

    /// Adds advice to the error for a denied request.
    pub fn advise_if_forbidden(error: impl Into<Self>, advice: &str) -> Self {
        let error = error.into();
        let CommandError::Client(Error::Forbidden(why)) = error else { return error };
        Error::Forbidden(format!("{why}{advice}").into()).into()
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            CommandError::Reported(code) => *code,
            CommandError::Unreachable { cause, .. } => cause.exit_code(),
            CommandError::LockLost(_) => LOCK_LOST,
            CommandError::Stale(_) => STALE,
            CommandError::Client(Error::NotFound(_) | Error::Condition(_))
            | CommandError::Unhealthy(_)
            | CommandError::Failed(_) => FAILED,
            CommandError::Usage(_) | CommandError::Client(Error::InvalidEndpoint(_) | Error::InvalidTls(_)) => USAGE,
            CommandError::Client(Error::Rejected(_) | Error::NotApplied(_) | Error::Handshake(..))
            | CommandError::Client(Error::Unauthenticated(_) | Error::Forbidden(_) | Error::Compacted(_))
            | CommandError::File(_)
            | CommandError::Backup(_)
            | CommandError::Runtime(_) => NOT_APPLIED,
            // Of the client's errors, only `Unknown` is left. Printing can fail after a write.
            CommandError::Client(_) | CommandError::Partial(_) | CommandError::Output(_) => UNKNOWN,
        }
    }
}

impl From<raftkv_tls::Error> for CommandError {
    fn from(error: raftkv_tls::Error) -> Self {
        Error::from(error).into()
    }
}

impl From<raftkv_backup::Error> for CommandError {
    fn from(error: raftkv_backup::Error) -> Self {
        CommandError::Backup(Box::new(error))
    }
}

impl From<CopyError> for CommandError {
    fn from(error: CopyError) -> Self {
        match error {
            CopyError::Client(error) => CommandError::Client(error),
            CopyError::Usage(why) => CommandError::Usage(why),
            CopyError::Failed(why) => CommandError::Failed(why),
            CopyError::Partial { .. } => CommandError::Partial(error.to_string()),
            CopyError::File(why) => CommandError::File(why),
            CopyError::Backup(error) => CommandError::Backup(error),
            CopyError::Output(error) => CommandError::Output(error),
        }
    }
}

/// Returns a failure of the printer to a library, which hands it back as [`CopyError::Output`].
impl From<CommandError> for io::Error {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Output(error) => error,
            error => io::Error::other(error),
        }
    }
}

/// Returns why a request to one endpoint has failed, for a line that already names the endpoint.
pub fn probe_failure(error: &Error) -> String {
    match error.reason() {
        Some(reason) => format!("{}{}", reason.without_endpoint(), hint(error)),
        None => error.to_string(),
    }
}

/// Returns the message for a sentence that has an outcome of its own.
pub fn without_outcome(error: &CommandError) -> String {
    match error {
        CommandError::Client(Error::NotApplied(reason)) => reason.without_outcome().to_owned(),
        _ => error.to_string(),
    }
}

/// Names the flags that help with an error.
fn hint(error: &Error) -> &'static str {
    match error {
        Error::Handshake(HandshakeFailure::UnknownCa, _) => "; add or correct --secret-file, or --cacert and --cert",
        Error::Handshake(HandshakeFailure::CertificateRequired, _) => " If not, add --cert and --key",
        Error::Handshake(HandshakeFailure::TlsRequired, _) => {
            "; add --secret-file or --cacert, and change any http:// to https://"
        }
        Error::Unauthenticated(_) => "; check your credentials (--user, --secret-file, --cert or RAFTKV_TOKEN)",
        _ => "",
    }
}

/// Flushes stdout after a write. A failure gives the exit code 1. Client commands use `Printer`
/// instead, where a failure gives the exit code 4 (outcome unknown).
pub fn printed(written: io::Result<()>) -> Result<()> {
    let flushed = written.and_then(|()| io::stdout().flush());
    ignore_closed_pipe(flushed).map_err(CommandError::failed)
}

/// Treats a write as done if the reader has closed the pipe, as in `raftkv --help | head -1`.
pub fn ignore_closed_pipe(written: io::Result<()>) -> Result<()> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

/// Prints a result to stdout.
pub fn succeed(result: impl Display) -> Result<()> {
    printed(writeln!(io::stdout(), "{result}"))
}

/// Prints a message to stderr, after the program name. It takes one line, even if it quotes a name
/// with a line break.
pub fn warn(message: impl Display) {
    warn_in_lines(message.to_string().replace('\n', "\\n"));
}

/// Like [`warn`], for a message with line breaks of its own. The later lines are indented, so that
/// a quoted name cannot look like another message.
pub fn warn_in_lines(message: impl Display) {
    let mut text = String::new();
    for line in format!("raftkv: {message}").split_inclusive('\n') {
        let needs_indent = !text.is_empty() && !line.starts_with([' ', '\n']);
        text.extend([if needs_indent { "  " } else { "" }, line]);
    }
    print_to_stderr(text);
}

/// Prints a line to stderr, without control characters and private keys.
pub fn print_to_stderr(line: impl Display) {
    let line = printable(&line.to_string());
    // The test harness captures only this macro.
    if cfg!(test) {
        return eprintln!("{line}");
    }
    // If stderr is closed, there is nowhere to report that. `eprintln!` would panic.
    writeln!(io::stderr(), "{line}").ok();
}
