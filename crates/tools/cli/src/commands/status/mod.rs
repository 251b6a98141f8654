//! `raftkv status`.
//!
//! It prints one row per endpoint to stdout. The `report_*` functions print details to stderr, and
//! collect the problems that make the exit code 1. A *finding* is corruption that a member has
//! found.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use raftkv_backup::{LOG_LACKS_SPACE, Record};
use raftkv_base::counted;
use raftkv_client::{Client, Error};
use raftkv_log::status::{Finding, MemberHealth};
use raftkv_store::MemoryStatus;
use raftkv_store::moment::Time;
use raftkv_store::settings::{BACKUP_TO, QUOTA_BYTES, SettingStatus};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{CommandError, Output, Printer, Request, Result};
use crate::error::warn;

const COLUMNS: &[&str] = &[
    "endpoint",
    "status/id",
    "status/role",
    "status/cluster_id",
    "status/leader",
    "status/term",
    "status/revision",
    "status/keys",
    "version",
    "error",
];

/// Print the status of each endpoint, and check the cluster's health
///
/// Exits with 1 unless all endpoints respond and belong to one cluster that has a leader, no
/// unhealthy member, no open finding and no full store. It also exits with 1 if an endpoint has
/// less than 10% of its memory left, or if the backups fail, lack the newest moment, or have a
/// second writer.
///
/// On stderr, it reports how each endpoint's memory divides, what the backups can restore, and the
/// shared settings in effect. It also names the repaired findings of the last day, files that were
/// set aside, and the members that an upgrade waits for.
#[derive(Debug, Args)]
pub struct ShowStatus {}

impl Request for ShowStatus {
    fn default_output(&self) -> Output {
        Output::Table
    }

    async fn send(self, client: &Client, out: &mut Printer) -> Result<()> {
        let mut problems = Vec::new();
        let statuses = print_rows(client, out, &mut problems).await?;

        let mut cluster_ids = Vec::from_iter(statuses.iter().filter_map(|status| status["cluster_id"].as_str()));
        cluster_ids.dedup();
        if cluster_ids.len() > 1 {
            problems.push("the endpoints belong to different clusters".to_owned());
        } else if let Some(newest) = newest(&statuses) {
            report_settings(newest, &mut problems);
            report_upgrade(newest);
            match unhealthy_members(client, &statuses).await {
                Ok(unhealthy) => problems.extend(unhealthy),
                Err(error) => problems.push(error.to_string()),
            }
        }
        report_memory(&statuses, &mut problems);
        report_findings(&statuses, &mut problems);
        report_set_aside(&statuses);
        report_backups(&statuses, &mut problems);
        if problems.is_empty() { Ok(()) } else { Err(CommandError::Unhealthy(problems)) }
    }
}

/// Asks all endpoints concurrently, and prints a row for each. Returns the statuses that arrived.
async fn print_rows(client: &Client, out: &mut Printer, problems: &mut Vec<String>) -> Result<Vec<Value>> {
    let mut requests = Vec::new();
    for index in 0..client.endpoints().len() {
        let client = client.clone();
        requests.push(tokio::spawn(async move {
            let status = client.status(index).await?;
            let version = client.version(index).await?;
            Ok::<_, Error>((status, version))
        }));
    }

    let mut statuses = Vec::new();
    for (endpoint, request) in client.endpoints().iter().zip(requests) {
        match request.await.expect("a request does not panic") {
            Ok((status, version)) => {
                let plain = format!("{endpoint}\t{}\tversion {version}", summarize(&status));
                out.row(&json!({ "endpoint": endpoint, "status": status, "version": version }), COLUMNS, &plain)?;
                if status["leader"] == 0 {
                    problems.push(format!("{endpoint} has no leader"));
                }
                if let Some(error) = status["verify_error"].as_str() {
                    problems.push(format!("member {} cannot verify its files: {error}", status["id"]));
                }
                statuses.push(status);
            }
            Err(error) => {
                let error = CommandError::from(error);
                let plain = format!("{endpoint}\t{error}");
                out.row(&json!({ "endpoint": endpoint, "error": error.to_string() }), COLUMNS, &plain)?;
                problems.push(format!("{endpoint} is unavailable"));
            }
        }
    }
    Ok(statuses)
}

/// Returns the status that has applied the most.
fn newest(statuses: &[Value]) -> Option<&Value> {
    statuses.iter().max_by_key(|status| status["applied"].as_u64())
}

/// Returns the elements of an array that may be absent.
fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn summarize(status: &Value) -> String {
    let field = |name: &str| match &status[name] {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let [id, role, term, revision, keys] = ["id", "role", "term", "revision", "keys"].map(field);
    format!("member {id}\t{role}\tterm {term}\trevision {revision}\t{}", counted(keys, "key"))
}

/// Prints how each member's memory divides to stderr, and adds a shortage to `problems`.
fn report_memory(statuses: &[Value], problems: &mut Vec<String>) {
    const MIB: u64 = 1 << 20;
    let mebibytes = |bytes: u64| (bytes + MIB / 2) / MIB;
    for status in statuses {
        // Embedded members do not report it.
        let Ok(memory) = MemoryStatus::deserialize(&status["memory"]) else { continue };
        let id = &status["id"];
        let used = mebibytes(memory.used_bytes);
        let limit = mebibytes(memory.limit_bytes);
        let parts = memory.parts().map(|(name, bytes)| format!("{name} {}", mebibytes(bytes))).join(", ");
        let others = match mebibytes(memory.others_bytes) {
            0 => String::new(),
            others => format!("; other processes and in-memory files use {others} MiB"),
        };
        warn(format_args!("member {id} uses {used} of {limit} MiB of memory: {parts}{others}"));
        if memory.is_nearly_exhausted {
            problems.push(format!("the memory of member {id} is nearly exhausted"));
        }
    }
}

/// Adds the open findings to `problems`, and prints the repaired ones to stderr.
fn report_findings(statuses: &[Value], problems: &mut Vec<String>) {
    // Each endpoint reports the findings of all members.
    let mut distinct = BTreeMap::new();
    for json in statuses.iter().filter_map(|status| status["findings"].as_array()).flatten() {
        let Ok(finding) = Finding::deserialize(json) else {
            problems.push(format!("unknown finding {json}"));
            continue;
        };
        distinct.insert((finding.member, finding.kind, finding.is_open), finding);
    }
    for Finding { member, detail, unix_millis, is_open, .. } in distinct.into_values() {
        if is_open {
            problems.push(format!("member {member}: {detail}"));
        } else {
            warn(format_args!("member {member} had a finding at {}, now repaired: {detail}", Time(unix_millis)));
        }
    }
}

/// Prints the directories with files that were set aside to stderr.
fn report_set_aside(statuses: &[Value]) {
    for status in statuses {
        for dir in elements(&status["set_aside"]).filter_map(Value::as_str) {
            warn(format_args!(
                "member {} has set files aside in {dir}; delete it once you no longer need them",
                status["id"]
            ));
        }
    }
}

/// Prints the shared settings to stderr, with the members that hold them back.
///
/// A *shared setting*, such as the quota, has one value for the cluster, which follows from the
/// flags of all voters.
fn report_settings(status: &Value, problems: &mut Vec<String>) {
    let json = &status["settings"];
    let Ok(settings) = Vec::<SettingStatus>::deserialize(json) else {
        problems.push(format!("unknown settings {json}"));
        return;
    };
    let values = Vec::from_iter(settings.iter().map(SettingStatus::describe)).join(", ");
    warn(format_args!("settings in effect: {values}"));
    if let Some(quota) = settings.iter().find(|setting| setting.name == QUOTA_BYTES)
        && status["is_full"] == true
    {
        problems.push(format!("the store is full, and rejects new values: {}", quota.describe()));
    }
    for disagreement in settings.iter().filter_map(SettingStatus::describe_disagreement) {
        warn(format_args!("{disagreement}"));
    }
    for id in BTreeSet::from_iter(settings.iter().flat_map(|setting| &setting.waits_for)) {
        warn(format_args!(
            "the settings of member {id} are unknown; until it starts, the leader expires no backup, and lowers no \
             history limit"
        ));
    }

    // A leader without --backup-to takes no backups. The members that have the flag report this as
    // a failed backup, but none of them may be among the endpoints.
    if status["backup"].is_null()
        && let Some(leader) = status["leader"].as_u64()
        && let Some(targets) = settings.iter().find(|setting| setting.name == BACKUP_TO)
        && targets.disagreement.get(&leader).is_some_and(|own| *own != targets.value)
    {
        problems.push(format!("member {leader} leads, and has no --backup-to"));
    }
    for member in elements(&status["members"]).filter(|member| member["is_too_small"] == true) {
        problems.push(format!("member {} has too little memory for the data, and stays a learner", member["id"]));
    }
}

/// Prints the members that keep the cluster from using the newest formats to stderr.
fn report_upgrade(status: &Value) {
    let outdated = Vec::from_iter(elements(&status["upgrade_waits_for"]).map(|id| format!("member {id}")));
    if !outdated.is_empty() {
        warn(format_args!("the upgrade waits for {}", outdated.join(" and ")));
    }
}

/// Adds failing backups to `problems`, and prints what they can restore to stderr.
fn report_backups(statuses: &[Value], problems: &mut Vec<String>) {
    for status in statuses.iter().filter(|status| status["backup"]["log_lacks_space"] == true) {
        problems.push(format!("member {}, {}: {LOG_LACKS_SPACE}", status["id"], status["backup"]["to"]));
    }
    let scheduled = statuses.iter().filter(|status| status["backup"].is_object());
    let Some(status) = scheduled.max_by_key(|status| status["applied"].as_u64()) else { return };
    let record = Record::parse(&status["backup"].to_string());
    for span in record.spans() {
        warn(format_args!("backups are {span}"));
    }
    for gap in &record.gaps {
        let message = format!("the backups have a {gap}");
        if gap.is_open() { problems.push(message) } else { warn(message) }
    }
    record.damaged.iter().for_each(warn);
    if record.damaged_files > record.damaged.iter().map(|damaged| damaged.files).sum() {
        let files = counted(record.damaged_files, "damaged file");
        warn(format_args!("the backups have {files}; `raftkv inspect` lists all"));
    }
    if let Some(checked) = record.checked {
        let verified = record.verified.map(|time| format!(", and their contents by {time}")).unwrap_or_default();
        warn(format_args!("the backups' files and sizes were last checked at {checked}{verified}"));
    }
    if record.unverifiable_files > 0 {
        let files = record.unverifiable_files;
        warn(format_args!(
            "encrypted files without a checksum: {files}; only `raftkv inspect --identity` verifies them"
        ));
    }
    if let Some(error) = &record.verify_error {
        warn(format_args!("the leader could not verify a backup: {}", error.message));
    }
    if !record.other_timelines.is_empty() {
        warn(format_args!("this cluster's backups are on timeline {}", record.timeline.id));
    }
    for other in &record.other_timelines {
        if other.is_live { problems.push(other.to_string()) } else { warn(other) }
    }
    if let Some(error) = &record.error {
        problems.push(format!("backups are failing: {}", error.message));
    }
}

/// Names the members that cannot store entries. If there is a leader, this also confirms that it has a
/// quorum.
async fn unhealthy_members(client: &Client, statuses: &[Value]) -> Result<Vec<String>, Error> {
    let has_leader = statuses.iter().any(|status| status["leader"] != 0);
    let members = if has_leader { client.members().await? } else { client.members_stale().await? };
    let mut problems = Vec::new();
    for member in members {
        if member.up == Some(false) {
            // A member that has never started has no name.
            let name = if member.name.is_empty() { member.urls.join(" ") } else { member.name };
            let id = member.id;
            let mut problem = format!("member {id} ({name}) is unreachable");
            // A removal needs a quorum.
            if has_leader {
                problem += &format!("; if it is gone for good, run `raftkv member remove {id}`");
            }
            problems.push(problem);
        } else if let Ok(health) = MemberHealth::deserialize(json!(member.health))
            && health != MemberHealth::Healthy
        {
            problems.push(format!("member {} ({}) {health}", member.id, member.name));
        }
    }
    Ok(problems)
}
