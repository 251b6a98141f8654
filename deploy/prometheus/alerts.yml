# Alert rules for raftkv. docs/troubleshooting.md has the procedure for each one.
#
# A rule with raftkv_problem only repeats the members' verdict, under the same name. Behind a link
# that stalls and recovers, a member's problem keeps changing, so some rules look back a minute.
#
# The labels "namespace" and "job" identify a cluster. Outside Kubernetes, "job" is enough.
groups:
  - name: raftkv-availability
    rules:
      # Prometheus has no target for a pod without an address, so this also looks for series that
      # have ended within a day.
      - alert: RaftkvClusterDown
        expr: |
          group by (namespace, job) (last_over_time(up{job=~".*raftkv.*"}[1d]))
          unless max by (namespace, job) (up{job=~".*raftkv.*"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No member of {{ $labels.job }} responds."
          runbook_url: docs/troubleshooting.md#clusterdown

      - alert: RaftkvWritesStopped
        expr: max by (namespace, job) (raftkv_accepts_writes) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} is not accepting writes."
          runbook_url: docs/troubleshooting.md#writesstopped

      # A member that is cut off reports this, too, while the others work.
      - alert: RaftkvNoQuorum
        expr: |
          max by (namespace, job) (max_over_time(raftkv_problem{name="NoQuorum"}[1m]))
          unless max by (namespace, job) (raftkv_accepts_writes) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no quorum and rejects requests."
          runbook_url: docs/troubleshooting.md#noquorum

      - alert: RaftkvNoLeader
        expr: |
          max by (namespace, job) (max_over_time(raftkv_problem{name="NoLeader"}[1m]))
          unless max by (namespace, job) (raftkv_accepts_writes) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader and rejects requests."
          runbook_url: docs/troubleshooting.md#noleader

      - alert: RaftkvWritesTimingOut
        expr: max by (namespace, job, member) (max_over_time(raftkv_problem{name="WritesTimingOut"}[1m]))
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "Writes at member {{ $labels.member }} of {{ $labels.job }} are timing out."
          runbook_url: docs/troubleshooting.md#writestimingout

      - alert: RaftkvReplicationSlow
        expr: max by (namespace, job, member) (raftkv_problem{name="ReplicationSlow"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The leader of {{ $labels.job }} commits too slowly and rejects writes."
          runbook_url: docs/troubleshooting.md#replicationslow

      - alert: RaftkvMemberDown
        expr: up{job=~".*raftkv.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not respond."
          runbook_url: docs/troubleshooting.md#memberdown

      - alert: RaftkvMemberUnreachable
        expr: max by (namespace, job, member) (max_over_time(raftkv_problem{name="MemberUnreachable"}[1m]))
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} is unreachable from another member."
          runbook_url: docs/troubleshooting.md#memberunreachable

      - alert: RaftkvMemberStuck
        expr: max by (namespace, job, member) (max_over_time(raftkv_problem{name="MemberStuck"}[1m]))
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} is far behind the leader."
          runbook_url: docs/troubleshooting.md#memberstuck

      - alert: RaftkvPromotionWaiting
        expr: max by (namespace, job, member) (raftkv_problem{name="PromotionWaiting"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A learner cannot be promoted until member {{ $labels.member }} of {{ $labels.job }} is repaired or removed."
          runbook_url: docs/troubleshooting.md#promotionwaiting

      - alert: RaftkvOtherCluster
        expr: max by (namespace, job) (raftkv_problem{name="OtherCluster"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} shares member addresses with another cluster, so clients may see different data."
          runbook_url: docs/troubleshooting.md#othercluster

      - alert: RaftkvClockSkewed
        expr: max by (namespace, job, member) (raftkv_problem{name="ClockSkewed"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The clock of member {{ $labels.member }} of {{ $labels.job }} is out of sync."
          runbook_url: docs/troubleshooting.md#clockskewed

      - alert: RaftkvMemberRestarting
        expr: |
          changes(process_start_time_seconds[30m]) > 3
          and on (namespace, job, instance) raftkv_build_info
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} restarts repeatedly."
          runbook_url: docs/troubleshooting.md#memberrestarting

      - alert: RaftkvMemberReplaced
        expr: max by (namespace, job) (increase(raftkv_member_replacements_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A member of {{ $labels.job }} lost its data and was replaced."
          runbook_url: docs/troubleshooting.md#memberreplaced

      # A rolling restart may move the leadership once per member.
      - alert: RaftkvFrequentElections
        expr: |
          max by (namespace, job) (increase(raftkv_raft_leader_changes_total[15m])) > 3
          unless min by (namespace, job) (time() - process_start_time_seconds) < 20 * 60
        labels:
          severity: warning
        annotations:
          summary: "The leader of {{ $labels.job }} changes frequently."
          runbook_url: docs/troubleshooting.md#frequentelections

  - name: raftkv-requests
    rules:
      # Readiness probes fail during every restart, so they do not count.
      - alert: RaftkvRequestsFailing
        expr: |
          sum by (namespace, job) (
            rate(raftkv_requests_total{operation!="status", outcome=~"server_error|unknown"}[5m])
          )
          / sum by (namespace, job) (rate(raftkv_requests_total{operation!="status"}[5m])) > 0.05
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "More than 5% of the requests to {{ $labels.job }} fail."
          runbook_url: docs/troubleshooting.md#requestsfailing

      # The duration of a list depends on its size.
      - alert: RaftkvRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (namespace, job, le) (
            rate(raftkv_request_duration_seconds_bucket{operation!="list"}[5m])
          )) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 latency of {{ $labels.job }} is above 500 ms."
          runbook_url: docs/troubleshooting.md#requestsslow

      - alert: RaftkvClientsEvicted
        expr: increase(raftkv_client_evictions_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is closing connections because clients use too much memory."
          runbook_url: docs/troubleshooting.md#clientsevicted

      - alert: RaftkvWatchersCanceled
        expr: increase(raftkv_watchers_canceled_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is canceling watchers that have fallen too far behind."
          runbook_url: docs/troubleshooting.md#watcherscanceled

  - name: raftkv-capacity
    rules:
      - alert: RaftkvStoreFull
        expr: max by (namespace, job) (raftkv_problem{name="StoreFull"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The store of {{ $labels.job }} is full and rejects writes."
          runbook_url: docs/troubleshooting.md#storefull

      - alert: RaftkvStoreFilling
        expr: max by (namespace, job) (raftkv_problem{name="StoreFilling"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} uses more than 90% of its quota."
          runbook_url: docs/troubleshooting.md#storefilling

      - alert: RaftkvMemoryHigh
        expr: max by (namespace, job, member) (raftkv_problem{name="MemoryHigh"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} uses more than 90% of its memory limit."
          runbook_url: docs/troubleshooting.md#memoryhigh

      - alert: RaftkvMemoryTooSmall
        expr: max by (namespace, job, member) (raftkv_problem{name="MemoryTooSmall"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} has too little memory for the store."
          runbook_url: docs/troubleshooting.md#memorytoosmall

  - name: raftkv-storage
    rules:
      - alert: RaftkvDiskFull
        expr: max by (namespace, job, member) (raftkv_problem{name="DiskFull"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of member {{ $labels.member }} of {{ $labels.job }} is full."
          runbook_url: docs/troubleshooting.md#diskfull

      - alert: RaftkvDiskFilling
        expr: max by (namespace, job, member) (raftkv_problem{name="DiskFilling"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} is running out of disk space."
          runbook_url: docs/troubleshooting.md#diskfilling

      - alert: RaftkvDiskHung
        expr: max by (namespace, job, member) (raftkv_problem{name="DiskHung"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of member {{ $labels.member }} of {{ $labels.job }} does not respond."
          runbook_url: docs/troubleshooting.md#diskhung

      - alert: RaftkvStoreHung
        expr: max by (namespace, job, member) (raftkv_problem{name="StoreHung"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The store of member {{ $labels.member }} of {{ $labels.job }} does not respond."
          runbook_url: docs/troubleshooting.md#storehung

      - alert: RaftkvDiskSlow
        expr: histogram_quantile(0.99, rate(raftkv_wal_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 fsync latency of {{ $labels.instance }} is above 250 ms."
          runbook_url: docs/troubleshooting.md#diskslow

      - alert: RaftkvSnapshotsFailing
        expr: max by (namespace, job, member) (raftkv_problem{name="SnapshotsFailing"})
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} cannot take snapshots."
          runbook_url: docs/troubleshooting.md#snapshotsfailing

      - alert: RaftkvApplyLagging
        expr: raftkv_raft_commit_index - raftkv_raft_applied_index > 5000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} applies entries too slowly."
          runbook_url: docs/troubleshooting.md#applylagging

  # Each member also reports the findings of its peers, so a member that has exited still counts.
  - name: raftkv-integrity
    rules:
      - alert: RaftkvCorruptionFound
        expr: max by (namespace, job, kind) (increase(raftkv_integrity_findings_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A member of {{ $labels.job }} failed an integrity check ({{ $labels.kind }})."
          runbook_url: docs/troubleshooting.md#corruptionfound

      - alert: RaftkvCorruptionUnrepaired
        expr: max by (namespace, job, member) (raftkv_problem{name="CorruptionUnrepaired"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} failed an integrity check and cannot repair itself."
          runbook_url: docs/troubleshooting.md#corruptionunrepaired

      - alert: RaftkvVerificationFailing
        expr: max by (namespace, job, member) (raftkv_problem{name="VerificationFailing"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} cannot read its files to verify them."
          runbook_url: docs/troubleshooting.md#verificationfailing

      - alert: RaftkvVerificationOverdue
        expr: increase(raftkv_integrity_verifications_total[1h]) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has not completed an integrity check for over an hour."
          runbook_url: docs/troubleshooting.md#verificationoverdue

  - name: raftkv-backups
    rules:
      - alert: RaftkvBackupFailing
        expr: max by (namespace, job) (raftkv_problem{name="BackupFailing"})
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Scheduled backups of {{ $labels.job }} are failing."
          runbook_url: docs/troubleshooting.md#backupfailing

      # Before the first backup, the time counts from the start of the oldest process.
      - alert: RaftkvBackupOverdue
        expr: |
          time() - (
            max by (namespace, job) (raftkv_backup_last_success_timestamp_seconds) > 0
            or min by (namespace, job) (process_start_time_seconds)
          ) > 2 * max by (namespace, job) (raftkv_backup_interval_seconds > 0)
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has had no full backup for twice the --backup-interval."
          runbook_url: docs/troubleshooting.md#backupoverdue

      # An old gap stays for the whole retention, so only a new or an open one fires.
      - alert: RaftkvBackupDamaged
        expr: |
          max by (namespace, job) (raftkv_problem{name="BackupDamaged"})
          or (
            time() - max by (namespace, job) (raftkv_backup_last_loss_timestamp_seconds > 0) < 6 * 3600
            and max by (namespace, job) (raftkv_backup_gaps + raftkv_backup_damaged_files) > 0
          )
        labels:
          severity: warning
        annotations:
          summary: "The backups of {{ $labels.job }} have a new gap or a damaged file."
          runbook_url: docs/troubleshooting.md#backupdamaged

      - alert: RaftkvBackupMisconfigured
        expr: max by (namespace, job, member) (raftkv_problem{name="BackupMisconfigured"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} could not continue the backups if it became the leader."
          runbook_url: docs/troubleshooting.md#backupmisconfigured

      - alert: RaftkvAuthenticationOff
        expr: max by (namespace, job) (raftkv_problem{name="AuthenticationOff"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has users, but does not check their permissions."
          runbook_url: docs/troubleshooting.md#authenticationoff

      - alert: RaftkvBackupLacksPasswords
        expr: max by (namespace, job) (raftkv_problem{name="BackupLacksPasswords"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The etcd snapshots of {{ $labels.job }} lack the passwords of some users."
          runbook_url: docs/troubleshooting.md#backuplackspasswords

      - alert: RaftkvBackupTargetShared
        expr: max by (namespace, job) (raftkv_problem{name="BackupTargetShared"})
        labels:
          severity: warning
        annotations:
          summary: "A clone of {{ $labels.job }} writes to the same backup location."
          runbook_url: docs/troubleshooting.md#backuptargetshared

      - alert: RaftkvBackupsFillingDisk
        expr: max by (namespace, job, member) (raftkv_problem{name="BackupsFillingDisk"})
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Backups are filling the data disk of member {{ $labels.member }} of {{ $labels.job }}."
          runbook_url: docs/troubleshooting.md#backupsfillingdisk

  - name: raftkv-security
    rules:
      # The second line covers CAs. They are not in the verdict, because members accept expired ones.
      - alert: RaftkvCertificateExpiring
        expr: |
          max by (namespace, job, member) (raftkv_problem{name="CertificateExpiring"})
          or raftkv_tls_certificate_expiry_timestamp_seconds{certificate=~".*-ca"} - time() < 14 * 24 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A certificate of {{ $labels.job }} expires within 14 days."
          runbook_url: docs/troubleshooting.md#certificateexpiring

      - alert: RaftkvCertificateExpired
        expr: max by (namespace, job, member) (raftkv_problem{name="CertificateExpired"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A certificate of member {{ $labels.member }} of {{ $labels.job }} has expired."
          runbook_url: docs/troubleshooting.md#certificateexpired

      - alert: RaftkvTlsReloadFailing
        expr: max by (namespace, job, member) (raftkv_problem{name="TlsReloadFailing"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} cannot reload its secret or a certificate."
          runbook_url: docs/troubleshooting.md#tlsreloadfailing

      - alert: RaftkvTooManyConnections
        expr: max by (namespace, job, member) (raftkv_problem{name="TooManyConnections"})
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.member }} of {{ $labels.job }} is rejecting clients at its connection limit."
          runbook_url: docs/troubleshooting.md#toomanyconnections

      - alert: RaftkvLoginsFailing
        expr: sum by (namespace, job) (increase(raftkv_login_failures_total[10m])) > 100
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has rejected more than 100 logins in 10 minutes."
          runbook_url: docs/troubleshooting.md#loginsfailing
