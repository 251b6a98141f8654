//! The notes that `raftkv status` prints to stderr. None of them is a problem.
//!
//! A *finding* is corruption that a member has found. A *shared setting*, such as the quota, has one
//! value for the cluster, which follows from the flags of all voters.

use std::collections::{BTreeMap, BTreeSet};

use raftkv_backup::BackupStatus;
use raftkv_base::counted;
use raftkv_base::message::quote;
use raftkv_client::{Finding, SettingStatus, Status};
use raftkv_copy::source::backup_status;
use raftkv_diagnosis::Verdict;
use raftkv_store::moment::Time;

/// Returns what an operator should act on, from the `/status` of these members of one cluster.
pub fn needing_attention(statuses: &[&Status]) -> Vec<String> {
    let mut notes = Vec::new();
    notes.extend(newest(statuses.iter().copied()).into_iter().flat_map(unsettled_settings));
    notes.extend(upgrade(statuses));
    notes.extend(statuses.iter().filter(|status| lacks_memory(status)).filter_map(|status| memory(status)));
    notes.extend(repaired_findings(statuses));
    notes.extend(statuses.iter().flat_map(|status| set_aside(status)));
    match newest_with_backups(statuses).map(backup_status) {
        Some(Ok(Some(backup))) => notes.extend(backup_damage(&backup)),
        Some(Err(error)) => notes.push(error.to_string()),
        Some(Ok(None)) | None => {}
    }
    notes
}

/// Returns the facts that a healthy cluster has too.
pub fn details(statuses: &[&Status], verdict: &Verdict) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(status) = newest(statuses.iter().copied()) {
        let values = Vec::from_iter(status.settings.iter().map(SettingStatus::describe)).join(", ");
        notes.push(format!("settings in effect: {values}"));
        notes.extend(history(status));
    }
    notes.extend(statuses.iter().filter(|status| !lacks_memory(status)).filter_map(|status| memory(status)));
    notes.extend(blocked_ports(verdict));
    // `needing_attention` reports an error.
    if let Some(Ok(Some(backup))) = newest_with_backups(statuses).map(backup_status) {
        notes.extend(backup_target(&backup));
        notes.extend(backup_coverage(&backup));
    }
    notes
}

/// Returns the status that has applied the most.
fn newest<'a>(statuses: impl Iterator<Item = &'a Status>) -> Option<&'a Status> {
    statuses.max_by_key(|status| status.applied)
}

fn newest_with_backups<'a>(statuses: &[&'a Status]) -> Option<&'a Status> {
    newest(statuses.iter().copied().filter(|status| status.backup.is_some()))
}

/// Names the members that hold the shared settings back.
fn unsettled_settings(status: &Status) -> Vec<String> {
    let settings = &status.settings;
    let mut notes = Vec::from_iter(settings.iter().filter_map(SettingStatus::describe_disagreement));
    for id in BTreeSet::from_iter(settings.iter().flat_map(|setting| &setting.waits_for)) {
        notes.push(format!(
            "the settings of member {id} are unknown until it starts; meanwhile, old backups are not deleted and \
             --history-bytes cannot be lowered"
        ));
    }
    notes
}

/// Says how far back the history goes. A key that is rewritten often can shorten it to seconds.
fn history(status: &Status) -> Option<String> {
    let age = match status.history_ms? / 1000 {
        seconds @ ..120 => counted(seconds, "second"),
        seconds @ ..7200 => counted(seconds / 60, "minute"),
        seconds @ ..172_800 => counted(seconds / 3600, "hour"),
        seconds => counted(seconds / 86_400, "day"),
    };
    Some(format!("the history goes back {age}, to revision {}; `undo` reaches no further", status.compacted))
}

/// Names the members that keep the cluster from using the newest formats.
fn upgrade(statuses: &[&Status]) -> Option<String> {
    // A member of the old version does not know that there is a newer one.
    let status = statuses.iter().max_by_key(|status| (command_format(status), status.applied))?;
    let outdated = Vec::from_iter(status.node.upgrade_waits_for.iter().map(|id| format!("member {id}"))).join(" and ");
    (!outdated.is_empty()).then(|| {
        format!("the upgrade is waiting for {outdated} to run the new version; after that, you cannot roll back")
    })
}

/// Returns the newest command format that the member of this status supports.
fn command_format(status: &Status) -> Option<u32> {
    let own = status.node.members.iter().find(|member| member.id == status.node.id)?;
    Some(own.profile.command_format)
}

fn lacks_memory(status: &Status) -> bool {
    status.memory.is_some_and(|memory| memory.is_nearly_exhausted)
}

/// Returns a breakdown of a member's memory use. Embedded members do not report it.
fn memory(status: &Status) -> Option<String> {
    const MIB: u64 = 1 << 20;
    let mebibytes = |bytes: u64| (bytes + MIB / 2) / MIB;
    let memory = status.memory?;
    let used = mebibytes(memory.used_bytes);
    let limit = mebibytes(memory.limit_bytes);
    let parts = memory.parts().map(|(name, bytes)| format!("{name} {}", mebibytes(bytes))).join(", ");
    let others = match mebibytes(memory.others_bytes) {
        0 => String::new(),
        others => format!("; other processes and in-memory files use {others} MiB"),
    };
    Some(format!("member {} uses {used} of {limit} MiB of memory: {parts}{others}", status.node.id))
}

/// Names the peer ports that a member could not dial. The verdict still lists them after a repair.
fn blocked_ports(verdict: &Verdict) -> Vec<String> {
    let mut notes = Vec::new();
    for member in &verdict.members {
        for peer in &member.reverse_peers {
            notes.push(format!(
                "member {} could not connect to the peer port of member {peer}, so it uses connections that member \
                 {peer} opens; unless a partition has caused this, check the firewall and the peer URL of member {peer}",
                member.id
            ));
        }
    }
    notes
}

fn repaired_findings(statuses: &[&Status]) -> Vec<String> {
    // Each endpoint reports the findings of all members.
    let mut distinct = BTreeMap::new();
    for finding in statuses.iter().flat_map(|status| &status.node.findings) {
        if let Finding { member, kind, detail, unix_millis, is_open: false } = finding {
            let note =
                format!("member {member} failed an integrity check at {}, now repaired: {detail}", Time(*unix_millis));
            distinct.insert((member, kind), note);
        }
    }
    distinct.into_values().collect()
}

/// Names the directories with files that a member has set aside.
fn set_aside(status: &Status) -> impl Iterator<Item = String> {
    let id = status.node.id;
    let dirs = status.node.set_aside.iter();
    dirs.map(move |dir| {
        format!("member {id} has moved its previous data to {dir}; delete that directory once you no longer need it")
    })
}

/// Names the target of the last backup, or this member's target before the first one.
fn backup_target(backup: &BackupStatus) -> Option<String> {
    let (target, is_encrypted) = match &backup.record.last {
        // The URL ends with the directory of an hour, and with the file.
        Some(last) => (last.url.rsplitn(3, '/').last()?, last.recipients.is_some()),
        None => (backup.to.as_str(), backup.encrypted),
    };
    let encryption = if is_encrypted { "encrypted" } else { "not encrypted" };
    Some(format!(
        "backups go to {target}, {encryption}; `raftkv list-backups {}` shows them under the ID {}",
        quote(target),
        backup.timeline?
    ))
}

/// Describes the past gaps and the damaged files of the backups.
fn backup_damage(backup: &BackupStatus) -> Vec<String> {
    let record = &backup.record;
    let past_gaps = record.gaps.iter().filter(|gap| !gap.is_open());
    let mut notes = Vec::from_iter(past_gaps.map(|gap| format!("the backups have a {gap}")));
    notes.extend(record.damaged.iter().map(ToString::to_string));
    if record.damaged_files > record.damaged.iter().map(|damaged| damaged.files).sum() {
        let files = counted(record.damaged_files, "damaged file");
        notes.push(format!("the backups have {files}; `raftkv inspect {}` lists them", quote(&backup.to)));
    }
    notes
}

/// Describes what the backups can restore.
fn backup_coverage(backup: &BackupStatus) -> Vec<String> {
    let record = &backup.record;
    let mut notes = Vec::from_iter(record.spans().iter().map(|span| format!("backups are {span}")));
    if let Some(checked) = record.checked {
        let verified =
            record.verified.map(|time| format!("; their contents were verified as of {time}")).unwrap_or_default();
        notes.push(format!("the backup files and their sizes were last checked at {checked}{verified}"));
    }
    if record.unverifiable_files > 0 {
        let files = record.unverifiable_files;
        notes.push(format!(
            "encrypted files without a checksum: {files}; only `raftkv inspect {} --identity FILE` verifies them",
            quote(&backup.to)
        ));
    }
    notes.extend(record.other_timelines.iter().filter(|other| !other.is_live).map(ToString::to_string));
    notes
}
