//! What all commands have in common that talk to a cluster: their flags, their errors and their exit
//! codes.

use std::fs;
use std::io::{self, Read};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use raftkv_client::{Client, Error};

use super::exit::complain;
use super::printer::{Output, Printer};
use crate::config::values::{one_of, time};

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  the key does not exist, or a condition does not hold
  2  wrong arguments
  3  not applied: nothing was changed
  4  the outcome is unknown or could not be printed: a write may have been applied";

/// Limits of the time to live of keys and leases. The server has the same.
pub const TTL_MIN: Duration = Duration::from_millis(1);
pub const TTL_MAX: Duration = Duration::from_secs(3660 * 24 * 3600);

const TIMEOUT_MIN: Duration = Duration::from_millis(100);
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A command that asks a cluster.
pub trait Request: Args {
    async fn send(self, client: &Client, out: &mut Printer) -> Result<(), Failure>;
}

// `Remote` and `Connection` have no doc comments, because clap would print them instead of the
// command's.
#[derive(Debug, Args)]
#[command(after_long_help = EXIT_CODES)]
pub struct Remote<R: Request> {
    #[command(flatten)]
    request: R,
    #[command(flatten, next_help_heading = "Connection and output")]
    connection: Connection,
}

#[derive(Debug, Args)]
pub struct Connection {
    /// URLs of some members, with commas between them. RAFTKV_ENDPOINTS sets them for all commands
    /// except bench
    ///
    /// If one fails, the client uses the next.
    #[arg(long, global = true, env = "RAFTKV_ENDPOINTS", value_name = "URL,URL")]
    #[arg(default_value = "http://127.0.0.1:9121")]
    endpoints: String,

    /// Time for a request with all its repeats, up to 30s
    #[arg(long, global = true, value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = time(TIMEOUT_MIN..=TIMEOUT_MAX))]
    timeout: Duration,

    /// How to print results: plain for scripts, table with revisions, or json with one object per line
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "plain", hide_possible_values = true)]
    #[arg(value_parser = one_of(&[("plain", Output::Plain), ("table", Output::Table), ("json", Output::Json)]))]
    output: Output,
}

impl<R: Request> Remote<R> {
    /// Sends the request, prints the answer, and returns the exit code.
    pub fn run(self) -> ExitCode {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Runtime);
        let outcome = runtime.and_then(|runtime| {
            let outcome = runtime.block_on(self.send());
            // A host name may still be looked up, which can take long and no longer matters.
            runtime.shutdown_background();
            outcome
        });
        match outcome {
            Ok(()) => ExitCode::SUCCESS,
            // The reader closed the pipe, as in `raftkv list | head`.
            Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
            Err(failure) => complain(&failure, failure.exit_code()),
        }
    }

    async fn send(self) -> Result<(), Failure> {
        let Connection { endpoints, timeout, output } = self.connection;
        let client = Client::new(&endpoints)?.timeout(timeout).on_retry(|error| {
            complain(format_args!("{error}; still trying"), 0);
        });
        self.request.send(&client, &mut Printer::new(output)).await
    }
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Client(#[from] Error),
    #[error("{0}")]
    Usage(String),
    /// A part of the work is done.
    #[error("{done}, and then this failed: {error}. Run the command again")]
    Partly { done: String, error: Error },
    /// A file of the user cannot be written. Nothing was changed in the cluster.
    #[error("{0}")]
    File(String),
    #[error("write to stdout: {0}")]
    Output(#[from] io::Error),
    #[error("the runtime does not start: {0}")]
    Runtime(io::Error),
}

impl Failure {
    pub fn no_key(key: &str) -> Self {
        Error::NotFound(format!("the key {key:?} does not exist")).into()
    }

    pub fn no_successor() -> Self {
        Error::NotApplied("not applied: no other voter is up".to_owned()).into()
    }

    fn exit_code(&self) -> u8 {
        match self {
            Failure::Client(Error::NotFound(_) | Error::Condition(_)) => 1,
            Failure::Usage(_) | Failure::Client(Error::InvalidEndpoint(_)) => 2,
            Failure::Client(Error::Rejected(_) | Error::NotApplied(_)) | Failure::File(_) | Failure::Runtime(_) => 3,
            // A write was applied before its result could not be printed.
            Failure::Client(Error::Unknown(_)) | Failure::Partly { .. } | Failure::Output(_) => 4,
        }
    }
}

/// Returns an argument, the content of `@FILE`, or stdin for `-`.
pub fn content(argument: &str) -> Result<Vec<u8>, Failure> {
    if argument == "-" {
        let mut content = Vec::new();
        let read = io::stdin().lock().read_to_end(&mut content);
        return read.map(|_| content).map_err(|error| Failure::Usage(format!("read stdin: {error}")));
    }
    match argument.strip_prefix('@') {
        Some(path) => fs::read(path).map_err(|error| Failure::Usage(format!("read {path}: {error}"))),
        None => Ok(argument.as_bytes().to_vec()),
    }
}
