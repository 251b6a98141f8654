//! Turns the node's symptoms into problems, each with the action that clears it.
//!
//! A *symptom* is a lasting fault that the node (the task that runs raft) observes. A *problem*
//! describes that fault to an operator.

use std::io::ErrorKind;

use raftkv_cluster::MemberId;
use raftkv_cluster::health::{ClusterProblem, DiskSpace, SnapshotFailure, Symptom};
use raftkv_cluster::status::{Finding, FindingKind};

use crate::problem::ProblemKind;

/// Describes a symptom that the node of member `id` has observed.
pub fn advise(id: MemberId, symptom: Symptom) -> ClusterProblem {
    match symptom {
        Symptom::CommitsOverdue { waiting_bytes } => ProblemKind::ReplicationSlow.problem(
            Some(id),
            format!(
                "member {id} is the leader, but a majority has not stored its entries within the request timeout; {} \
                 KiB are waiting",
                waiting_bytes.div_ceil(1024)
            ),
            "check the members' disk latency and the network bandwidth between them",
        ),
        Symptom::WriteTimedOut => ProblemKind::WritesTimingOut.problem(
            Some(id),
            format!("the last write at member {id} has timed out"),
            "check the members' disks and the network between them",
        ),
        Symptom::HungService => ProblemKind::HungStore.problem(
            Some(id),
            format!("the store of member {id} does not respond, although its raft thread runs"),
            "if this lasts, kill and restart that member. If all members report it, wait for a long command to end",
        ),
        Symptom::SnapshotFailed(SnapshotFailure { message, state_error }) => ProblemKind::SnapshotsFailing.problem(
            Some(id),
            format!("member {id} cannot take snapshots, so its WAL keeps growing: {message}"),
            snapshot_action(state_error),
        ),
        Symptom::DiskLow(DiskSpace { free_bytes, used_bytes, peak_bytes, .. }) => ProblemKind::DiskFilling.problem(
            Some(id),
            format!(
                "the disk of member {id} has {} MiB free, but its WAL and snapshots may grow from {} to {} MiB",
                free_bytes >> 20,
                used_bytes >> 20,
                peak_bytes.div_ceil(1 << 20)
            ),
            "run `df` on its machine, and enlarge the volume or move other files away",
        ),
        Symptom::SegmentFailed { error } => ProblemKind::DiskFilling.problem(
            Some(id),
            format!("the WAL of member {id} will run out of space, because it cannot create a segment: {error}"),
            "check the permissions of its data directory, and read `dmesg` on its machine",
        ),
        Symptom::ClockSkewed { seconds } => ProblemKind::ClockSkewed.problem(
            Some(id),
            format!("the clock of member {id} differs from those of most of its peers by {seconds:.1} s"),
            "synchronize the members' clocks with NTP",
        ),
        Symptom::MoveOverdue { urls } => ProblemKind::MemberUnreachable.problem(
            Some(id),
            format!("member {id} advertises {urls}, but the cluster still lists it at its old address"),
            "check that the other members can reach its new peer URL",
        ),
        Symptom::VerificationFailed { error } => ProblemKind::VerificationFailing.problem(
            Some(id),
            format!("member {id} cannot verify its files: {error}"),
            "make its data directory readable, and run `raftkv verify`",
        ),
        Symptom::OpenFinding(Finding { member, kind, detail, .. }) => ProblemKind::CorruptionUnrepaired.problem(
            Some(member),
            format!("the integrity check of member {member} failed: {detail}"),
            finding_action(kind),
        ),
        Symptom::ForeignMember(url) => ProblemKind::OtherCluster.problem(
            Some(id),
            format!("member {id} and {url} belong to different clusters, but one lists the other as a member"),
            "check which cluster has your data, and restart the members of the other one with new data directories. To \
             keep both clusters, correct the peer URL instead",
        ),
        Symptom::LearnerTooSmall { learner } => ProblemKind::MemoryTooSmall.problem(
            Some(learner),
            format!("member {learner} has too little memory for the data, and stays a learner"),
            format!("restart it with more memory, or run `raftkv member remove {learner}`"),
        ),
        Symptom::PromotionBlocked { learner, member, health } => ProblemKind::PromotionWaiting.problem(
            Some(member),
            format!("learner {learner} cannot be promoted yet, because member {member} {health}"),
            format!("repair member {member}, or run `raftkv member remove {member}`"),
        ),
    }
}

fn snapshot_action(state_error: Option<ErrorKind>) -> &'static str {
    match state_error {
        None => "run `df` on its machine, and check the space and the permissions of its data directory",
        // The store aborts a snapshot when it needs the memory of its copy.
        Some(ErrorKind::ConnectionAborted) => "give that member more memory",
        Some(_) => "read its log, and run `raftkv verify`",
    }
}

fn finding_action(kind: FindingKind) -> &'static str {
    match kind {
        FindingKind::Log => {
            "keep its data directory, which may have the only copy of some writes, and read it with \
             `raftkv export --from DIR`"
        }
        FindingKind::State | FindingKind::Memory | FindingKind::File => {
            "if this lasts more than a minute, read the member's log, and run `raftkv verify`"
        }
    }
}
