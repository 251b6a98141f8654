# Alert rules for raftkv. docs/monitoring.md has the procedure for each one.
#
# The labels "namespace" and "job" identify a cluster. Outside Kubernetes, "job" is enough.
groups:
  - name: raftkv-availability
    rules:
      - alert: RaftkvClusterDown
        expr: max by (namespace, job) (up{job=~".*raftkv.*"}) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "No member of {{ $labels.job }} responds."
          runbook_url: docs/monitoring.md#raftkvclusterdown

      - alert: RaftkvNoLeader
        expr: max by (namespace, job) (raftkv_raft_leader) == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader and rejects requests."
          runbook_url: docs/monitoring.md#raftkvnoleader

      - alert: RaftkvMemberDown
        expr: up{job=~".*raftkv.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not respond."
          runbook_url: docs/monitoring.md#raftkvmemberdown

      - alert: RaftkvPeerUnreachable
        expr: min by (namespace, job, peer) (raftkv_peer_up) == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.peer }} of {{ $labels.job }} is unreachable for another member."
          runbook_url: docs/monitoring.md#raftkvpeerunreachable

      - alert: RaftkvMemberRestarting
        expr: |
          changes(process_start_time_seconds[30m]) > 3
          and on (namespace, job, instance) raftkv_build_info
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} restarts repeatedly."
          runbook_url: docs/monitoring.md#raftkvmemberrestarting

      - alert: RaftkvMemberReplaced
        expr: max by (namespace, job) (increase(raftkv_member_replacements_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A member of {{ $labels.job }} lost its data and was replaced."
          runbook_url: docs/monitoring.md#raftkvmemberreplaced

      # A rolling restart may move the leadership once per member.
      - alert: RaftkvFrequentElections
        expr: |
          max by (namespace, job) (increase(raftkv_raft_leader_changes_total[15m])) > 3
          unless min by (namespace, job) (time() - process_start_time_seconds) < 20 * 60
        labels:
          severity: warning
        annotations:
          summary: "The leader of {{ $labels.job }} changes frequently."
          runbook_url: docs/monitoring.md#raftkvfrequentelections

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
          runbook_url: docs/monitoring.md#raftkvrequestsfailing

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
          runbook_url: docs/monitoring.md#raftkvrequestsslow

      - alert: RaftkvClientsEvicted
        expr: increase(raftkv_client_evictions_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} closes connections for lack of client memory."
          runbook_url: docs/monitoring.md#raftkvclientsevicted

      - alert: RaftkvWatchersCanceled
        expr: increase(raftkv_watchers_canceled_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Watchers of {{ $labels.instance }} fall behind the history."
          runbook_url: docs/monitoring.md#raftkvwatcherscanceled

  - name: raftkv-capacity
    rules:
      - alert: RaftkvStoreFull
        expr: max by (namespace, job) (raftkv_store_size_bytes / raftkv_store_quota_bytes) > 0.95
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} uses more than 95% of its quota."
          runbook_url: docs/monitoring.md#raftkvstorefull

      - alert: RaftkvStoreFilling
        expr: max by (namespace, job) (raftkv_store_size_bytes / raftkv_store_quota_bytes) > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} uses more than 80% of its quota."
          runbook_url: docs/monitoring.md#raftkvstorefilling

      - alert: RaftkvMemoryHigh
        expr: (sum without (part) (raftkv_memory_bytes) or process_resident_memory_bytes) / raftkv_memory_limit_bytes > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses more than 90% of its memory limit."
          runbook_url: docs/monitoring.md#raftkvmemoryhigh

  - name: raftkv-storage
    rules:
      - alert: RaftkvDiskFull
        expr: raftkv_wal_disk_full == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
          runbook_url: docs/monitoring.md#raftkvdiskfull

      - alert: RaftkvDiskHung
        expr: raftkv_wal_disk_hung == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} does not respond."
          runbook_url: docs/monitoring.md#raftkvdiskhung

      - alert: RaftkvDiskSlow
        expr: histogram_quantile(0.99, rate(raftkv_wal_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 fsync latency of {{ $labels.instance }} is above 250 ms."
          runbook_url: docs/monitoring.md#raftkvdiskslow

      - alert: RaftkvSnapshotsFailing
        expr: increase(raftkv_snapshot_failures_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot take snapshots."
          runbook_url: docs/monitoring.md#raftkvsnapshotsfailing

      - alert: RaftkvApplyLagging
        expr: raftkv_raft_commit_index - raftkv_raft_applied_index > 5000
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} applies entries too slowly."
          runbook_url: docs/monitoring.md#raftkvapplylagging

  # Each member also reports the findings of its peers, so a member that has exited still counts.
  - name: raftkv-integrity
    rules:
      - alert: RaftkvCorruptionFound
        expr: max by (namespace, job, kind) (increase(raftkv_integrity_findings_total[1h])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A member of {{ $labels.job }} failed its {{ $labels.kind }} check."
          runbook_url: docs/monitoring.md#raftkvcorruptionfound

      - alert: RaftkvCorruptionUnrepaired
        expr: max by (namespace, job) (raftkv_integrity_open_findings) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "A member of {{ $labels.job }} cannot repair itself."
          runbook_url: docs/monitoring.md#raftkvcorruptionunrepaired

      - alert: RaftkvVerificationOverdue
        expr: increase(raftkv_integrity_verifications_total[1h]) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has not verified itself for over an hour."
          runbook_url: docs/monitoring.md#raftkvverificationoverdue

  - name: raftkv-backups
    rules:
      - alert: RaftkvBackupFailing
        expr: max by (namespace, job) (raftkv_backup_failing) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Scheduled backups of {{ $labels.job }} fail."
          runbook_url: docs/monitoring.md#raftkvbackupfailing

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
          summary: "{{ $labels.job }} has had no backup for two intervals."
          runbook_url: docs/monitoring.md#raftkvbackupoverdue

      # An old gap stays for the whole retention, so only a new or an open one fires.
      - alert: RaftkvBackupDamaged
        expr: |
          max by (namespace, job) (raftkv_backup_gap) == 1
          or (
            time() - max by (namespace, job) (raftkv_backup_last_loss_timestamp_seconds > 0) < 6 * 3600
            and max by (namespace, job) (raftkv_backup_gaps + raftkv_backup_damaged_files) > 0
          )
        labels:
          severity: warning
        annotations:
          summary: "The backups of {{ $labels.job }} have a new gap or a damaged file."
          runbook_url: docs/monitoring.md#raftkvbackupdamaged

      - alert: RaftkvBackupTargetShared
        expr: max by (namespace, job) (raftkv_backup_other_writers) > 0
        labels:
          severity: warning
        annotations:
          summary: "A clone of {{ $labels.job }} writes to its backup target."
          runbook_url: docs/monitoring.md#raftkvbackuptargetshared

  - name: raftkv-security
    rules:
      - alert: RaftkvCertificateExpiring
        expr: raftkv_tls_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days."
          runbook_url: docs/monitoring.md#raftkvcertificateexpiring

      - alert: RaftkvLoginsFailing
        expr: sum by (namespace, job) (increase(raftkv_login_failures_total[10m])) > 100
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has rejected more than 100 logins in 10 minutes."
          runbook_url: docs/monitoring.md#raftkvloginsfailing
