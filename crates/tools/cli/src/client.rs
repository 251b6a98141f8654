//! What all client commands share: the connection flags, the runtime and the printer.

use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use raftkv_base::message::quote;
use raftkv_base::typed_path;
use raftkv_client::{Client, Error, MemberId, Update, Watch};
use raftkv_config::kind::Declare;
use raftkv_config::values::duration;

use crate::error::{CLIENT_EXIT_CODES, CommandError, Result, ignore_closed_pipe, warn, warn_in_lines};
use crate::printer::{OutputFormat, Printer};
use crate::security::Security;

/// TTL limits for keys and leases, the same as the server's.
pub const TTL_MIN: Duration = Duration::from_millis(1);
pub const TTL_MAX: Duration = Duration::from_secs(3660 * 24 * 3600);

pub const DEFAULT_ENDPOINT: &str = "127.0.0.1:9121";

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const TIMEOUT_MIN: Duration = Duration::from_millis(100);
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A command that sends requests to a cluster.
pub trait ClientCommand: Args {
    /// Whether the command succeeds if its reader stops early, as in `raftkv list | head`. A
    /// truncated export or backup is a failure.
    const ALLOWS_TRUNCATION: bool = false;

    /// Returns the format to use without `--output`.
    fn default_output(&self) -> OutputFormat {
        OutputFormat::Plain
    }

    /// Tells the command that the user has set `--timeout`. A command with a shorter timeout of its
    /// own then uses the user's instead.
    fn honor_timeout(&mut self) {}

    /// Gives the command the flags with which a command that it suggests reaches the same cluster as
    /// the same user. They are quoted for a shell.
    fn keep_connection_flags(&mut self, _: Vec<String>) {}

    /// Gives the security flags to a command that prints them, or that needs [`reload`].
    fn keep_security(&mut self, _: &Security) {}

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()>;
}

/// Returns the end of a command's `--help`: its own examples, and the exit codes of all clients.
fn long_help<R: Args>() -> String {
    match R::augment_args(clap::Command::new("")).get_after_help() {
        Some(examples) => format!("{examples}\n\n{CLIENT_EXIT_CODES}"),
        None => CLIENT_EXIT_CODES.to_owned(),
    }
}

// A `ClientCommand` together with the flags that say where to send it.
//
// `RemoteCommand` and `ConnectionArgs` have no doc comments, because clap would print those
// comments instead of the command's own help.
#[derive(Debug, Args)]
#[command(after_long_help = long_help::<R>())]
pub struct RemoteCommand<R: ClientCommand> {
    #[command(flatten)]
    request: R,
    #[command(flatten, next_help_heading = "Connection and output")]
    connection: ConnectionArgs,
}

// A command that consists of subcommands, such as `raftkv user`. Its help comes from `C`.
#[derive(Debug, Args)]
pub struct CommandGroup<C: Subcommand> {
    #[command(subcommand)]
    pub command: C,
}

#[derive(Debug, Args)]
pub struct ConnectionArgs {
    /// Comma-separated client URLs of members. RAFTKV_ENDPOINTS sets them for all commands except
    /// bench
    ///
    /// If an endpoint fails or hangs, the client tries another. The default scheme is http://. It
    /// is https:// if you use a secret or a certificate, or send a password or a token to another
    /// machine.
    #[arg(long, global = true, env = "RAFTKV_ENDPOINTS", value_name = "URL,URL")]
    #[arg(additive(has_one_scheme), default_value = DEFAULT_ENDPOINT)]
    endpoints: String,

    /// Request timeout, including retries, up to 30s [default: 10s]
    #[arg(long, global = true, value_name = "TIME")]
    #[arg(value_parser = duration(TIMEOUT_MIN..=TIMEOUT_MAX))]
    timeout: Option<Duration>,

    /// Output format: plain for scripts, table, or json with one object per line
    ///
    /// The default is table for `status`, clients, members, users and roles, and plain otherwise.
    #[arg(short, long, global = true, value_name = "FORMAT", hide_possible_values = true)]
    output: Option<OutputFormat>,

    #[command(flatten, next_help_heading = "Security")]
    security: Security,
}

impl<R: ClientCommand> RemoteCommand<R> {
    /// Sends the request, and prints the response.
    pub fn run(self) -> Result<()> {
        block_on(self.send())
    }

    async fn send(mut self) -> Result<()> {
        let ConnectionArgs { endpoints, timeout, output, security } = self.connection;
        if endpoints == DEFAULT_ENDPOINT && env::var_os("ETCDCTL_ENDPOINTS").is_some() {
            warn(format_args!("ignoring ETCDCTL_ENDPOINTS, and using {DEFAULT_ENDPOINT}; set RAFTKV_ENDPOINTS"));
        }
        if timeout.is_some() {
            self.request.honor_timeout();
        }
        let mut connection_flags = security.to_flags();
        if endpoints != env::var("RAFTKV_ENDPOINTS").as_deref().unwrap_or(DEFAULT_ENDPOINT) {
            connection_flags.push(format!("--endpoints={}", quote(&endpoints)));
        }
        self.request.keep_connection_flags(connection_flags);
        self.request.keep_security(&security);
        let client = report_retries(security.client(&endpoints)?.timeout(timeout.unwrap_or(TIMEOUT_DEFAULT)));
        let mut out = Printer::new(output.unwrap_or_else(|| self.request.default_output()));
        let sent = match self.request.send(&client, &mut out).await {
            Err(CommandError::Output(error)) if R::ALLOWS_TRUNCATION => ignore_closed_pipe(Err(error)),
            Err(reported @ CommandError::Reported(_)) => Err(reported),
            Err(cause) => match endpoints_tip(&client) {
                Some(tip) => Err(CommandError::Unreachable { cause: Box::new(cause), tip }),
                None => Err(cause),
            },
            Ok(()) => Ok(()),
        };
        // A failed command may have table rows to print, too.
        let flushed = out.flush();
        sent?;
        flushed
    }
}

/// Waits for the next update. A watch may outlive its secret, its certificates or its password, so it
/// reads their files again if they are rejected. A second failure in a row is final.
pub async fn next_update(watch: &mut Watch, client: &Client, security: Option<&Security>) -> Result<Update> {
    loop {
        match (watch.next().await, security) {
            (Err(error @ Error::Handshake(..)), Some(security)) => {
                warn(format_args!("{error}; reloading the secret and the certificates"));
                watch.reconnect(&reload(client, security)?).await?;
            }
            (Err(error), Some(security))
                if error.code() == Some("unauthenticated") && security.has_password_file()? =>
            {
                warn(format_args!("{error}; reloading the password"));
                watch.reconnect(&reload(client, security)?).await?;
            }
            (update, _) => return Ok(update?),
        }
    }
}

/// Returns a client like `old`, with the current contents of the secret, certificate and password
/// files.
pub fn reload(old: &Client, security: &Security) -> Result<Client> {
    let endpoints = old.endpoints().join(",");
    let mut client = match old.tls() {
        Some(_) => Client::with_tls(&endpoints, &security.tls_settings()?)?,
        None => Client::new(&endpoints)?,
    };
    let credentials =
        if security.has_password_file()? { security.credentials()? } else { old.current_credentials().cloned() };
    if let Some(credentials) = credentials {
        client = client.credentials(credentials);
    }
    Ok(report_retries(client.timeout(old.current_timeout())))
}

/// Returns whether a list of endpoints names at most one scheme. The client rejects a mixture.
fn has_one_scheme(list: &str) -> bool {
    !(list.contains("http://") && list.contains("https://"))
}

/// Makes a client print a notice as soon as all endpoints have failed once.
///
/// A wrong endpoint looks the same as a member that is about to start. The client therefore keeps
/// retrying, and the notice tells a user at a terminal what to check.
fn report_retries(client: Client) -> Client {
    let observed = client.clone();
    client.on_retry(move |error| {
        let tip = endpoints_tip(&observed).unwrap_or_default();
        warn_in_lines(format_args!("{error}; retrying{tip}"));
    })
}

/// Returns a line to append to an error, if no endpoint has ever responded.
fn endpoints_tip(client: &Client) -> Option<String> {
    if !client.is_unreachable() {
        return None;
    }
    let tried = client.endpoints().join(", ");
    Some(format!(
        "\n  tip: no response from {tried}; start a server, or set its address with --endpoints or RAFTKV_ENDPOINTS"
    ))
}

// The flags of a command that needs no cluster.
#[derive(Debug, Args)]
pub struct Local {
    /// Output format: plain, table, or json
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "plain", hide_possible_values = true)]
    output: OutputFormat,
}

impl Local {
    /// Runs a command that prints its result.
    pub fn run(self, command: impl FnOnce(&mut Printer) -> Result<()>) -> Result<()> {
        let mut out = Printer::new(self.output);
        command(&mut out)?;
        out.flush()
    }
}

/// Runs requests on a runtime of their own.
pub fn block_on<T>(requests: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CommandError::Runtime)?;
    let outcome = runtime.block_on(requests);
    // Do not wait for a DNS lookup that is still running.
    runtime.shutdown_background();
    outcome
}

/// Parses a member ID. Users often try the member's name, so the error says where to find the ID.
pub fn member_id(text: &str) -> Result<MemberId, &'static str> {
    text.parse().map_err(|_| "use the number in the ID column of `raftkv member list`")
}

/// Parses a decimal lease ID, or a hexadecimal one after `0x`, because etcdctl prints hexadecimal.
pub fn lease_id(text: &str) -> Result<u64, String> {
    let parsed = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    match parsed {
        Ok(0) => Err("0 is not a valid lease ID".to_owned()),
        Ok(id) => Ok(id),
        Err(_) => Err(format!("use a decimal ID, or write an ID from etcdctl as 0x{text}")),
    }
}

/// Reads the file that an argument names, or stdin for `-`, with `read`.
pub fn read_input(path: &Path, read: impl FnOnce(&mut dyn Read) -> io::Result<Vec<u8>>) -> Result<Vec<u8>> {
    if path == "-" {
        return read(&mut io::stdin()).map_err(|error| CommandError::Usage(format!("cannot read stdin: {error}")));
    }
    let content = File::open(path).and_then(|mut file| read(&mut file));
    content.map_err(|error| CommandError::Usage(format!("cannot read {}: {error}", typed_path::shown(path).display())))
}
