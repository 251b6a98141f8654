//! The problems that a verdict can list.
//!
//! Each name is also a label of the metric `raftkv_problem`, an alert with the prefix `Raftkv`, and
//! a section of `docs/troubleshooting.md`. So a name must never change.

use std::fmt::Display;

use raftkv_cluster::MemberId;
use raftkv_cluster::health::{ClusterProblem, Severity};
use strum::{IntoStaticStr, VariantArray};

/// The kinds of problem that this version reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
pub enum ProblemKind {
    /// A member reaches no majority of the voters.
    NoQuorum,
    /// A member reaches a majority, but has no leader.
    NoLeader,
    /// A member lists a running member of another cluster, or is listed by one.
    OtherCluster,
    /// The last write at a member has timed out.
    WritesTimingOut,
    /// The leader's entries wait longer than the request timeout for their commit.
    ReplicationSlow,
    /// A member does not respond.
    MemberUnreachable,
    /// A member responds, but is far behind the leader.
    MemberStuck,
    /// A learner cannot be promoted until an unhealthy member is repaired or removed.
    PromotionWaiting,
    /// A member's system clock differs from those of most of its peers.
    ClockSkewed,
    /// A member has no space for its log.
    DiskFull,
    /// A member is about to lack the space for its next snapshot or log segment.
    DiskFilling,
    /// A member's disk does not respond.
    DiskHung,
    /// A member's last snapshot has failed.
    SnapshotsFailing,
    /// A member's store does not respond, although the member still takes part in raft.
    #[strum(serialize = "StoreHung")]
    HungStore,
    /// The store rejects writes that add data.
    StoreFull,
    /// The store is close to its quota.
    StoreFilling,
    /// A member's memory is nearly exhausted.
    MemoryHigh,
    /// A learner's memory cannot hold the data, or the limit of a running member has fallen.
    MemoryTooSmall,
    /// A member has recently rejected or closed connections at its connection limit.
    TooManyConnections,
    /// A member has failed an integrity check, and is not repaired yet.
    CorruptionUnrepaired,
    /// A member cannot read its files to verify them.
    VerificationFailing,
    /// The last attempt at a backup or an archive file has failed, or the backups are far behind.
    BackupFailing,
    /// The newest changes cannot be restored.
    BackupDamaged,
    /// As the leader, a voter would back up to another place, with other keys, or not at all.
    BackupMisconfigured,
    /// A snapshot in etcd's format cannot have the passwords of some users.
    BackupLacksPasswords,
    /// A clone of the cluster writes to its backup target.
    BackupTargetShared,
    /// Backups take the disk space that a member's log needs.
    BackupsFillingDisk,
    /// A cluster with TLS has users, but does not check their permissions.
    AuthenticationOff,
    /// A member's own certificate has expired.
    CertificateExpired,
    /// A member's own certificate is about to expire.
    CertificateExpiring,
    /// A member cannot reload its secret or a certificate.
    TlsReloadFailing,
}

impl ProblemKind {
    /// All kinds.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// Describes a problem of this kind.
    pub fn problem(self, member: Option<MemberId>, cause: impl Display, action: impl Display) -> ClusterProblem {
        let name = self.name();
        ClusterProblem {
            link: format!("docs/troubleshooting.md#{}", name.to_lowercase()),
            name,
            severity: self.severity(),
            member,
            cause: cause.to_string(),
            action: action.to_string(),
        }
    }

    /// Whether any of the problems is of this kind.
    pub fn is_in(self, problems: &[ClusterProblem]) -> bool {
        problems.iter().any(|problem| problem.name == self.name())
    }

    /// Returns the name that users see.
    pub fn name(self) -> String {
        <&str>::from(self).to_owned()
    }

    /// Returns how urgent a problem of this kind is.
    pub fn severity(self) -> Severity {
        match self {
            Self::NoQuorum
            | Self::NoLeader
            | Self::OtherCluster
            | Self::WritesTimingOut
            | Self::ReplicationSlow
            | Self::CertificateExpired
            | Self::DiskFull
            | Self::DiskHung
            | Self::HungStore
            | Self::StoreFull
            | Self::CorruptionUnrepaired => Severity::Critical,
            Self::MemberUnreachable
            | Self::MemberStuck
            | Self::PromotionWaiting
            | Self::SnapshotsFailing
            | Self::StoreFilling
            | Self::MemoryHigh
            | Self::MemoryTooSmall
            | Self::TooManyConnections
            | Self::VerificationFailing
            | Self::AuthenticationOff
            | Self::TlsReloadFailing
            | Self::CertificateExpiring
            | Self::DiskFilling
            | Self::ClockSkewed
            | Self::BackupFailing
            | Self::BackupDamaged
            | Self::BackupMisconfigured
            | Self::BackupLacksPasswords
            | Self::BackupTargetShared
            | Self::BackupsFillingDisk => Severity::Warning,
        }
    }
}
