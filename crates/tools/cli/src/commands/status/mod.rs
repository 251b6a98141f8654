//! `raftkv status`.
//!
//! It prints the server's verdict and the members to stdout, and judges nothing itself. `notes`
//! collects the notes for stderr, and `wrap` fits the text into a terminal.

mod notes;
mod wrap;

use std::collections::BTreeSet;

use clap::Args;
use raftkv_base::counted;
use raftkv_client::{Client, Status};
use raftkv_diagnosis::{ClusterProblem, Verdict, complete};
use serde_json::{Value, json};

use self::wrap::wrap;
use super::{ClientCommand, CommandError, OutputFormat, Printer, Result};
use crate::endpoints::ask_all;
use crate::error::{FAILED, print_to_stderr, probe_failure};

/// The width of the output in the table format.
const LINE_CHARS_MAX: usize = 100;

/// The commands in the server's advice that must reach the same cluster, as the same user.
const CLUSTER_COMMANDS: &[&str] = &["auth", "backup", "member", "user", "verify"];

const COLUMNS: &[&str] = &["id", "name", "role", "health", "term", "applied", "version"];

/// Check the cluster's health, and list its problems and members
///
/// The output says whether the cluster accepts writes, and how many more failures it tolerates.
/// Each problem comes with its cause and the next step. The output also says why requests may be
/// slow. One endpoint is enough, and it needs no quorum.
///
/// Exits with 1 if the cluster has a problem, if an endpoint does not respond, or if the endpoints
/// belong to different clusters. Without --timeout, it waits only 2s for a frozen member.
///
/// Notes on stderr name what else needs attention, such as repaired corruption or an unfinished
/// upgrade. With `-o plain` or `-o json`, they also give the details: each endpoint's memory use, how
/// far back the history goes, what the backups can restore, the cluster-wide settings, and blocked
/// peer ports.
#[derive(Debug, Args)]
pub struct ShowStatus {
    #[arg(skip)]
    has_set_timeout: bool,
    #[arg(skip)]
    connection_flags: Vec<String>,
}

/// What an endpoint has responded.
struct EndpointResponse {
    status: Status,
    verdict: Verdict,
}

impl ClientCommand for ShowStatus {
    fn default_output(&self) -> OutputFormat {
        OutputFormat::Table
    }

    fn honor_timeout(&mut self) {
        self.has_set_timeout = true;
    }

    fn keep_connection_flags(&mut self, flags: Vec<String>) {
        self.connection_flags = flags;
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let mut errors = Vec::new();
        let responses = ask_endpoints(client, self.has_set_timeout, out, &mut errors).await?;
        let statuses = Vec::from_iter(responses.iter().map(|response| &response.status));

        if client.is_unreachable() {
            errors.push(
                "no endpoint responds; start a server, or set its address with --endpoints or RAFTKV_ENDPOINTS"
                    .to_owned(),
            );
        }

        let mut notes = Vec::new();
        let cluster_ids = BTreeSet::from_iter(statuses.iter().filter_map(|status| status.node.cluster_id.as_deref()));
        if cluster_ids.len() > 1 {
            let ids = Vec::from_iter(cluster_ids).join(" and ");
            errors.push(format!(
                "the endpoints belong to different clusters, with the IDs {ids}; run `raftkv status` for each endpoint \
                 separately"
            ));
        } else if let Some(response) = response_to_show(&responses) {
            if out.output() != OutputFormat::Json {
                let slow_parts =
                    [response].into_iter().chain(&responses).find_map(|one| one.verdict.slow_parts.clone());
                let mut verdict = Verdict { slow_parts, ..response.verdict.clone() };
                for problem in &mut verdict.problems {
                    problem.action = add_flags(&problem.action, &self.connection_flags);
                }
                print_verdict(&response.status, &verdict, out)?;
            }
            notes.extend(notes::needing_attention(&statuses));
            if out.output() != OutputFormat::Table {
                notes.extend(notes::details(&statuses, &response.verdict));
            }
        }

        out.flush()?;
        let notes = notes.iter().map(|note| format!("note: {note}"));
        for line in notes.chain(errors.iter().map(|error| format!("raftkv: {error}"))) {
            match out.output() {
                OutputFormat::Table => print_to_stderr(wrap(&line, LINE_CHARS_MAX)),
                OutputFormat::Plain | OutputFormat::Json => print_to_stderr(line),
            }
        }
        let is_healthy = errors.is_empty() && responses.iter().all(|response| response.verdict.problems.is_empty());
        if is_healthy { Ok(()) } else { Err(CommandError::Reported(FAILED)) }
    }
}

/// Asks all endpoints concurrently, and returns their responses. As JSON, it prints a line for each.
async fn ask_endpoints(
    client: &Client,
    has_set_timeout: bool,
    out: &mut Printer,
    errors: &mut Vec<String>,
) -> Result<Vec<EndpointResponse>> {
    let outcomes = ask_all(client, has_set_timeout, async |index| client.status_at(index).await).await;
    let answered = Vec::from_iter(
        outcomes
            .iter()
            .flatten()
            .filter_map(|(status, verdict)| Some((status.node.cluster_id.clone(), verdict.as_ref().ok()?.clone()))),
    );
    let mut responses = Vec::new();
    for (endpoint, outcome) in client.endpoints().iter().zip(outcomes) {
        let json = match outcome.and_then(|(status, verdict)| verdict.map(|verdict| (status, verdict))) {
            Ok((status, mut verdict)) => {
                for (_, other) in answered.iter().filter(|(cluster_id, _)| *cluster_id == status.node.cluster_id) {
                    complete(&mut verdict, other);
                }
                let json = json!({ "endpoint": endpoint, "verdict": verdict, "status": status });
                responses.push(EndpointResponse { status, verdict });
                json
            }
            Err(error) => {
                errors.push(format!("{endpoint} is unavailable: {}", probe_failure(&error)));
                json!({ "endpoint": endpoint, "error": CommandError::from(error).to_string() })
            }
        };
        if out.output() == OutputFormat::Json {
            out.result(&json, "")?;
        }
    }
    Ok(responses)
}

/// Returns the response to show. Responses that report a problem are preferred. Among those, it
/// prefers one from the side of a partition that still works, because the other side cannot see the
/// whole cluster.
fn response_to_show(responses: &[EndpointResponse]) -> Option<&EndpointResponse> {
    // Of equal elements, `max_by_key` returns the last.
    responses.iter().rev().max_by_key(|EndpointResponse { verdict, .. }| {
        (!verdict.problems.is_empty(), verdict.accepts_writes, verdict.problems.len())
    })
}

/// Appends `flags` to the commands between backticks, so that an operator can run them as printed.
fn add_flags(advice: &str, flags: &[String]) -> String {
    let complete = |part: &str| {
        let command = part.strip_prefix("raftkv ").and_then(|words| words.split(' ').next());
        let flags = if command.is_some_and(|command| CLUSTER_COMMANDS.contains(&command)) { flags } else { &[] };
        [&[part.to_owned()], flags].concat().join(" ")
    };
    Vec::from_iter(advice.split('`').map(complete)).join("`")
}

fn print_verdict(status: &Status, verdict: &Verdict, out: &mut Printer) -> Result<()> {
    let is_table = out.output() == OutputFormat::Table;
    let fit = |text: &str| if is_table { wrap(text, LINE_CHARS_MAX) } else { text.to_owned() };
    out.line(&fit(&verdict.summary))?;
    for ClusterProblem { name, cause, action, link, .. } in &verdict.problems {
        let lines = [format!("{name}: {cause}."), format!("  Next: {action}."), format!("  See {link}")];
        out.line(&format!("\n{}", lines.map(|line| fit(&line)).join("\n")))?;
    }
    if let Some(parts) = &verdict.slow_parts {
        out.line(&format!("\n{}", fit(&format!("Requests may be slow: {parts}."))))?;
    }

    let cluster = status.node.cluster_id.as_deref().unwrap_or("without an ID");
    out.line(&format!("\nCluster {cluster} at revision {}, with {}:", status.revision, counted(status.keys, "key")))?;
    out.limit_table_width(LINE_CHARS_MAX as u16);
    for member in &verdict.members {
        let mut row = json!(member);
        // A member that stores entries may still fail its clients.
        if member.is_impaired && row["health"] == "healthy" {
            row["health"] = json!("impaired");
        } else if member.is_running && row["health"] == "unreachable" {
            row["health"] = json!("disconnected");
        }
        out.row(&row, COLUMNS, &describe(&row))?;
    }
    Ok(())
}

/// Returns the columns of a member with tabs between them. An unknown value is empty.
fn describe(row: &Value) -> String {
    let cell = |column: &&str| match &row[column] {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    Vec::from_iter(COLUMNS.iter().map(cell)).join("\t")
}
