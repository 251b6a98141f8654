//! `raftkv clients`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use raftkv_base::counted;
use raftkv_client::{Client, ClientList, ClientLoad, Error, Member, MemberId};
use serde_json::json;

use super::{ClientCommand, CommandError, OutputFormat, Printer, Result};
use crate::endpoints::{SILENCE_MAX, ask_all};
use crate::error::warn;

const COLUMNS: [&str; 11] =
    ["address", "user", "members", "conns", "watchers", "memory", "leases", "requests", "in", "out", "recent_request"];

/// The shortest wait at the advertised URL of a member that does not respond to its peers.
const LAST_ATTEMPT_TIME: Duration = Duration::from_millis(500);

/// Show which clients cause the load, the busiest first
///
/// Each row adds up the connections of one IP address and user, over all members and protocols.
/// The rates cover the last 5 to 10 seconds, and include connections that have closed. The recent
/// request shows up to 64 bytes of a key, and never a value.
///
/// It needs the role root, but no quorum. It asks the endpoints, and each other member at its
/// advertised URL. Exits with 1 if a member does not respond within a third of --timeout.
/// Without that flag, it waits only about 2s for a frozen member.
#[derive(Debug, Args)]
pub struct Clients {
    #[arg(skip)]
    has_set_timeout: bool,
}

/// A client, and the members that serve it.
type Row = (ClientLoad, Vec<MemberId>);

impl ClientCommand for Clients {
    const ALLOWS_TRUNCATION: bool = true;

    fn default_output(&self) -> OutputFormat {
        OutputFormat::Table
    }

    fn honor_timeout(&mut self) {
        self.has_set_timeout = true;
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        // A frozen member may time out twice, at its endpoint and at its advertised URL, so each
        // attempt gets only a third of the timeout.
        let impatient = client.clone().timeout(client.current_timeout() / 3);
        let began = Instant::now();
        // The endpoints come first. They may work where the advertised URLs do not, as in a tunnel.
        let outcomes = ask_all(&impatient, self.has_set_timeout, async |index| impatient.clients_at(index).await).await;
        let mut lists = BTreeMap::new();
        let mut silent = BTreeSet::new();
        let mut responsive = client.clone();
        for (endpoint, outcome) in client.endpoints().iter().zip(outcomes) {
            match outcome {
                Ok((list, verdict)) => {
                    lists.insert(list.member, list);
                    // The verdict, which is the member's report on the cluster's health, names the
                    // members that do not respond. It only shortens the wait for them, so it is
                    // optional.
                    let members = verdict.map(|verdict| verdict.members).unwrap_or_default();
                    silent.extend(members.iter().filter(|member| member.role.is_none()).map(|member| member.id));
                    responsive = client.for_member(endpoint)?;
                }
                Err(denied @ Error::Forbidden(_)) => return Err(denied.into()),
                // The member gets another attempt at its advertised URL, whose failure is reported.
                Err(_) => {}
            }
        }

        let mut requests = Vec::new();
        for member in responsive.members_stale().await?.into_iter().filter(|member| !lists.contains_key(&member.id)) {
            let mut client = impatient.clone();
            if silent.contains(&member.id) && !self.has_set_timeout {
                client = client.timeout(SILENCE_MAX.saturating_sub(began.elapsed()).max(LAST_ATTEMPT_TIME));
            }
            requests.push((member.id, tokio::spawn(ask_member(client, member))));
        }
        let mut failures = Vec::new();
        for (id, request) in requests {
            match request.await.expect("a request does not panic") {
                Ok(list) => lists.extend([(id, list)]),
                Err(why) => failures.push(format!("the clients of member {id} are missing: {why}")),
            }
        }

        for list in lists.values().filter(|list| list.omitted > 0) {
            warn(format_args!("member {} has left out {}", list.member, counted(list.omitted, "less busy client")));
        }
        for row in merge(lists.into_values()) {
            print(&row, out)?;
        }
        if failures.is_empty() { Ok(()) } else { Err(CommandError::Failed(failures.join("; "))) }
    }
}

/// Asks a member at each of its client URLs, until it responds. Returns the last failure.
async fn ask_member(client: Client, member: Member) -> std::result::Result<ClientList, String> {
    let mut failure = "it has no client URL yet".to_owned();
    for url in &member.client_urls {
        failure = match async { client.for_member(url)?.clients_at(0).await }.await {
            Ok(list) if list.member == member.id => return Ok(list),
            Ok(list) => format!("{url} leads to member {}; add its address to --endpoints", list.member),
            Err(error) => error.to_string(),
        };
    }
    Err(failure)
}

/// Adds up the rows with the same address and user, and sorts the result.
fn merge(lists: impl Iterator<Item = ClientList>) -> Vec<Row> {
    let mut loads = Vec::new();
    for list in lists {
        loads.extend(list.clients.into_iter().map(|load| (load, list.member)));
    }
    // The recent request comes from the member at which the client is busiest.
    loads.sort_by(|(one, _), (other, _)| other.weight().total_cmp(&one.weight()));

    let mut rows = BTreeMap::<_, Row>::new();
    for (load, member) in loads {
        let (sum, members) = rows.entry((load.address.clone(), load.user.clone())).or_default();
        *sum = ClientLoad {
            connections: sum.connections + load.connections,
            watchers: sum.watchers + load.watchers,
            memory_bytes: sum.memory_bytes + load.memory_bytes,
            leases_per_second: sum.leases_per_second + load.leases_per_second,
            requests_per_second: sum.requests_per_second + load.requests_per_second,
            received_bytes_per_second: sum.received_bytes_per_second + load.received_bytes_per_second,
            sent_bytes_per_second: sum.sent_bytes_per_second + load.sent_bytes_per_second,
            recent_request: sum.recent_request.take().or(load.recent_request),
            ..load
        };
        members.push(member);
        members.sort();
    }
    let mut rows = Vec::from_iter(rows.into_values());
    rows.sort_by(|(one, _), (other, _)| other.weight().total_cmp(&one.weight()));
    rows
}

fn print((load, members): &Row, out: &mut Printer) -> Result<()> {
    if out.output() == OutputFormat::Json {
        let mut json = json!(load);
        json["members"] = json!(members);
        return out.result(&json, "");
    }
    let cells = [
        load.address.clone(),
        load.user.clone(),
        Vec::from_iter(members.iter().map(MemberId::to_string)).join(","),
        load.connections.to_string(),
        load.watchers.to_string(),
        size(load.memory_bytes as f64),
        format!("{:.1}/s", load.leases_per_second),
        format!("{:.1}/s", load.requests_per_second),
        format!("{}/s", size(load.received_bytes_per_second)),
        format!("{}/s", size(load.sent_bytes_per_second)),
        load.recent_request.clone().unwrap_or_default(),
    ];
    out.row(&json!(BTreeMap::from_iter(COLUMNS.iter().zip(&cells))), &COLUMNS, &cells.join("\t"))
}

fn size(bytes: f64) -> String {
    match bytes / 1024.0 {
        ..1.0 => format!("{bytes:.0}B"),
        kibibytes @ ..1024.0 => format!("{kibibytes:.1}KiB"),
        kibibytes => format!("{:.1}MiB", kibibytes / 1024.0),
    }
}
