# Run with: promtool test rules alerts.test.yml
#
# Each check lists all alerts that fire at its time. "raftkv-other" is a healthy second cluster.
rule_files:
  - alerts.yml
evaluation_interval: 1m

tests:
  - name: a rolling restart is quiet
    interval: 1m
    input_series:
      - series: 'up{job="raftkv", instance="a"}'
        values: 1 0 0 1x30
      - series: 'up{job="raftkv", instance="b"}'
        values: 1x3 0 0 1x27
      - series: 'raftkv_problem{job="raftkv", instance="a", name="MemberUnreachable", member="2"}'
        values: _x3 1x4 stale
      - series: 'raftkv_problem{job="raftkv", instance="a", name="NoLeader", member="1"}'
        values: _ 1 stale
      - series: 'raftkv_accepts_writes{job="raftkv", instance="a"}'
        values: 1 0 1x30
      - series: 'raftkv_raft_leader_changes_total{job="raftkv", instance="a"}'
        values: 1+1x6 7x26
      - series: 'raftkv_build_info{job="raftkv", instance="a"}'
        values: 1x33
      - series: 'process_start_time_seconds{job="raftkv", instance="a"}'
        values: -9000 _ _ 180x30
      - series: 'raftkv_requests_total{job="raftkv", instance="a", operation="status", outcome="server_error"}'
        values: 0+60x6 360x26
      - series: 'raftkv_requests_total{job="raftkv", instance="a", operation="put", outcome="unknown"}'
        values: 0 1x32
      - series: 'raftkv_requests_total{job="raftkv", instance="a", operation="put", outcome="ok"}'
        values: 0+1x33
    promql_expr_test:
      - expr: max_over_time(ALERTS{alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []

  - name: an idle cluster without backups is quiet
    interval: 1m
    input_series:
      - series: 'raftkv_requests_total{job="raftkv", instance="a", operation="put", outcome="server_error"}'
        values: 7x30
      - series: 'raftkv_request_duration_seconds_bucket{job="raftkv", instance="a", operation="put", le="0.5"}'
        values: 0x30
      - series: 'raftkv_request_duration_seconds_bucket{job="raftkv", instance="a", operation="put", le="+Inf"}'
        values: 7x30
      - series: 'raftkv_wal_fsync_seconds_bucket{job="raftkv", instance="a", le="0.4096"}'
        values: 0x30
      - series: 'raftkv_wal_fsync_seconds_bucket{job="raftkv", instance="a", le="+Inf"}'
        values: 7x30
      - series: 'process_start_time_seconds{job="raftkv", instance="a"}'
        values: 0x30
      - series: 'raftkv_backup_interval_seconds{job="raftkv", instance="a"}'
        values: 0x30
      - series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv", instance="a"}'
        values: 0x30
      - series: 'up{job="node", instance="a"}'
        values: 0x30
    promql_expr_test:
      - expr: &firing count by (alertname, job, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples: []

  - name: a member fails, and then the cluster
    interval: 1m
    input_series:
      - series: 'up{job="raftkv", instance="a"}'
        values: 0x20
      - series: 'up{job="raftkv", instance="b"}'
        values: 1x9 0x10
      - series: 'up{job="raftkv-other", instance="c"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvMemberDown", job="raftkv", instance="a"}'}
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvMemberDown", job="raftkv", instance="a"}'}
          - {value: 1, labels: '{alertname="RaftkvClusterDown", job="raftkv"}'}

  - name: all pods of one namespace are gone, and come back
    interval: 1m
    input_series:
      - series: 'up{namespace="db", job="db/raftkv", instance="raftkv-0"}'
        values: 1x9 stale _x109 1x10
      - series: 'up{namespace="web", job="web/raftkv", instance="raftkv-0"}'
        values: 1x130
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples: []
      - expr: *firing
        eval_time: 119m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvClusterDown", job="db/raftkv"}'}
      - expr: *firing
        eval_time: 121m
        exp_samples: []

  - name: a member is cut off, and then the quorum is lost
    interval: 1m
    input_series:
      - series: 'raftkv_problem{job="raftkv", instance="a", name="NoQuorum", member="1"}'
        values: 1x15
      - series: 'raftkv_accepts_writes{job="raftkv", instance="a"}'
        values: 0x15
      - series: 'raftkv_accepts_writes{job="raftkv", instance="b"}'
        values: 1x2 0x12
      - series: 'raftkv_problem{job="raftkv", instance="b", name="NoLeader", member="2"}'
        values: _x3 1x12
      - series: 'raftkv_accepts_writes{job="raftkv-other", instance="c"}'
        values: 1x15
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvNoQuorum", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvNoLeader", job="raftkv"}'}
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvNoQuorum", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvNoLeader", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvWritesStopped", job="raftkv"}'}

  - name: a link stalls and recovers again and again
    interval: 15s
    input_series:
      - series: 'raftkv_problem{job="raftkv", instance="a", name="MemberUnreachable", member="3"}'
        values: &alternating >-
          1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale
          1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale
          1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale 1 stale
      - series: 'raftkv_problem{job="raftkv", instance="a", name="MemberStuck", member="3"}'
        values: *alternating
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvMemberUnreachable", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvMemberStuck", job="raftkv"}'}

  - name: a member crashes repeatedly
    interval: 1m
    input_series:
      - series: 'process_start_time_seconds{job="raftkv", instance="a"}'
        values: 0+60x10
      - series: 'raftkv_build_info{job="raftkv", instance="a"}'
        values: 1x10
      - series: 'process_start_time_seconds{job="node", instance="a"}'
        values: 0+60x10
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvMemberRestarting", job="raftkv", instance="a"}'}

  - name: the leader changes without restarts
    interval: 1m
    input_series:
      - series: 'raftkv_raft_leader_changes_total{job="raftkv", instance="a"}'
        values: 1x15 2+1x5
      - series: 'process_start_time_seconds{job="raftkv", instance="a"}'
        values: -9000x21
      - series: 'process_start_time_seconds{job="raftkv-other", instance="c"}'
        values: 900x21
    promql_expr_test:
      - expr: *firing
        eval_time: 17m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvFrequentElections", job="raftkv"}'}

  - name: requests fail
    interval: 1m
    input_series:
      - series: 'raftkv_requests_total{job="raftkv", instance="a", operation="put", outcome="ok"}'
        values: 0+90x15
      - series: 'raftkv_requests_total{job="raftkv", instance="a", operation="put", outcome="server_error"}'
        values: 0+4x15
      - series: 'raftkv_requests_total{job="raftkv", instance="a", operation="put", outcome="unknown"}'
        values: 0+4x15
      - series: 'raftkv_requests_total{job="raftkv-other", instance="c", operation="put", outcome="client_error"}'
        values: 0+9000x15
      - series: 'raftkv_requests_total{job="raftkv-other", instance="c", operation="status", outcome="server_error"}'
        values: 0+9000x15
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvRequestsFailing", job="raftkv"}'}

  - name: a slow disk delays writes
    interval: 1m
    input_series:
      - series: 'raftkv_request_duration_seconds_bucket{job="raftkv", instance="a", operation="put", le="0.5"}'
        values: 0+90x15
      - series: 'raftkv_request_duration_seconds_bucket{job="raftkv", instance="a", operation="put", le="1.0"}'
        values: 0+100x15
      - series: 'raftkv_request_duration_seconds_bucket{job="raftkv", instance="a", operation="put", le="+Inf"}'
        values: 0+100x15
      - series: 'raftkv_request_duration_seconds_bucket{job="raftkv-other", instance="c", operation="list", le="1.0"}'
        values: 0x15
      - series: 'raftkv_request_duration_seconds_bucket{job="raftkv-other", instance="c", operation="list", le="+Inf"}'
        values: 0+100x15
      - series: 'raftkv_wal_fsync_seconds_bucket{job="raftkv", instance="a", le="0.4096"}'
        values: 0+90x15
      - series: 'raftkv_wal_fsync_seconds_bucket{job="raftkv", instance="a", le="+Inf"}'
        values: 0+100x15
      - series: 'raftkv_wal_fsync_seconds_bucket{job="raftkv", instance="b", le="0.0128"}'
        values: 0+100x15
      - series: 'raftkv_wal_fsync_seconds_bucket{job="raftkv", instance="b", le="+Inf"}'
        values: 0+100x15
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvRequestsSlow", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvDiskSlow", job="raftkv", instance="a"}'}

  - name: failure counters increase once
    interval: 1m
    input_series:
      - series: 'raftkv_client_evictions_total{job="raftkv", instance="a"}'
        values: 3x4 4x25
      - series: 'raftkv_watchers_canceled_total{job="raftkv", instance="a"}'
        values: 3x4 4x25
      - series: 'raftkv_login_failures_total{job="raftkv", instance="a"}'
        values: 0+1x4 200x25
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvClientsEvicted", job="raftkv", instance="a"}'}
          - {value: 1, labels: '{alertname="RaftkvWatchersCanceled", job="raftkv", instance="a"}'}
          - {value: 1, labels: '{alertname="RaftkvLoginsFailing", job="raftkv"}'}
      - expr: *firing
        eval_time: 25m
        exp_samples: []

  - name: a member is replaced
    interval: 1m
    input_series:
      - series: 'raftkv_member_replacements_total{job="raftkv", instance="a"}'
        values: 0x4 1x70
      - series: 'raftkv_member_replacements_total{job="raftkv", instance="b"}'
        values: 0x4 1x70
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvMemberReplaced", job="raftkv"}'}
      - expr: *firing
        eval_time: 70m
        exp_samples: []

  - name: a problem that all members report raises one alert
    interval: 1m
    input_series:
      - series: 'raftkv_problem{job="raftkv", instance="a", name="StoreFull", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="ReplicationSlow", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="CertificateExpired", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="DiskFull", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="DiskHung", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="StoreHung", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="SnapshotsFailing", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="BackupsFillingDisk", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="WritesTimingOut", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="StoreFilling", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="MemoryHigh", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="MemoryTooSmall", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="PromotionWaiting", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="OtherCluster", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="ClockSkewed", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="DiskFilling", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="CertificateExpiring", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="TlsReloadFailing", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="a", name="VerificationFailing", member="2"}'
        values: 1x15
      - series: 'raftkv_problem{job="raftkv", instance="b", name="DiskFull", member="2"}'
        values: 1x15
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvStoreFull", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvReplicationSlow", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvOtherCluster", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvCertificateExpired", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvDiskFull", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvDiskHung", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvStoreHung", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvSnapshotsFailing", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvBackupsFillingDisk", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvWritesTimingOut", job="raftkv"}'}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvStoreFull", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvReplicationSlow", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvOtherCluster", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvCertificateExpired", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvDiskFull", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvDiskHung", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvStoreHung", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvSnapshotsFailing", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvBackupsFillingDisk", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvWritesTimingOut", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvStoreFilling", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvMemoryHigh", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvMemoryTooSmall", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvPromotionWaiting", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvClockSkewed", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvDiskFilling", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvCertificateExpiring", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvTlsReloadFailing", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvVerificationFailing", job="raftkv"}'}

  - name: a member is at its connection limit for a minute
    interval: 1m
    input_series:
      - series: 'raftkv_problem{job="raftkv", instance="a", name="TooManyConnections", member="2"}'
        values: _ _ 1 stale
    promql_expr_test:
      - expr: sum by (alertname, member) (ALERTS{alertstate="firing", alertname="RaftkvTooManyConnections"})
        eval_time: 2m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvTooManyConnections", member="2"}'}
      - expr: ALERTS{alertname="RaftkvTooManyConnections"}
        eval_time: 4m
        exp_samples: []

  - name: a member lags
    interval: 1m
    input_series:
      - series: 'raftkv_raft_commit_index{job="raftkv", instance="a"}'
        values: 0+9000x24
      - series: 'raftkv_raft_applied_index{job="raftkv", instance="a"}'
        values: 0+9000x11 99000x12
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples: []
      - expr: *firing
        eval_time: 23m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvApplyLagging", job="raftkv", instance="a"}'}

  - name: backups fail until a new leader succeeds
    interval: 1m
    input_series:
      - series: 'raftkv_backup_interval_seconds{job="raftkv", instance="a"}'
        values: 1200x80
      - series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv", instance="a"}'
        values: 60x80
      - series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv", instance="b"}'
        values: 0x69 4200x10
      - series: 'raftkv_problem{job="raftkv", instance="a", name="BackupFailing", member="1"}'
        values: _x21 1x48 stale
      - series: 'raftkv_backup_interval_seconds{job="raftkv-other", instance="c"}'
        values: 86400x80
      - series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv-other", instance="c"}'
        values: 60x80
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
        exp_samples: []
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvBackupFailing", job="raftkv"}'}
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvBackupFailing", job="raftkv"}'}
          - {value: 1, labels: '{alertname="RaftkvBackupOverdue", job="raftkv"}'}
      - expr: *firing
        eval_time: 71m
        exp_samples: []

  - name: the target loses a file, and a clone writes to it later
    interval: 1m
    input_series:
      - series: 'raftkv_backup_last_loss_timestamp_seconds{job="raftkv", instance="a"}'
        values: 0x9 600x400
      - series: 'raftkv_backup_gaps{job="raftkv", instance="a"}'
        values: 0x9 1x400
      - series: 'raftkv_backup_damaged_files{job="raftkv", instance="a"}'
        values: 0x410
      - series: 'raftkv_problem{job="raftkv", instance="a", name="BackupTargetShared"}'
        values: _x390 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvBackupDamaged", job="raftkv"}'}
      - expr: *firing
        eval_time: 400m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvBackupTargetShared", job="raftkv"}'}

  - name: a voter still lacks the backup keys after a rolling restart
    interval: 1m
    input_series:
      - series: 'raftkv_problem{job="raftkv", instance="a", name="BackupMisconfigured", member="2"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvBackupMisconfigured", job="raftkv"}'}

  - name: a password from before `raftkv etcd` is not set again
    interval: 1m
    input_series:
      - series: 'raftkv_problem{job="raftkv", instance="a", name="BackupLacksPasswords"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvBackupLacksPasswords", job="raftkv"}'}

  - name: an operator forgets to enable authentication again
    interval: 1m
    input_series:
      - series: 'raftkv_problem{job="raftkv", instance="a", name="AuthenticationOff"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvAuthenticationOff", job="raftkv"}'}

  - name: the first backup never happens
    interval: 1m
    input_series:
      - series: 'raftkv_backup_interval_seconds{job="raftkv", instance="a"}'
        values: 600x60
      - series: 'raftkv_backup_last_success_timestamp_seconds{job="raftkv", instance="a"}'
        values: 0x60
      - series: 'process_start_time_seconds{job="raftkv", instance="a"}'
        values: 1200x60
    promql_expr_test:
      - expr: *firing
        eval_time: 50m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvBackupOverdue", job="raftkv"}'}

  - name: one finding is repaired, and a later one stays open
    interval: 1m
    input_series:
      - series: 'raftkv_integrity_findings_total{job="raftkv", instance="a", kind="file"}'
        values: 0 1x19 2x80
      - series: 'raftkv_problem{job="raftkv", instance="a", name="CorruptionUnrepaired", member="1"}'
        values: _ 1 stale _x18 1x80
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvCorruptionFound", job="raftkv"}'}
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvCorruptionUnrepaired", job="raftkv"}'}

  - name: a member never completes a verification
    interval: 1m
    input_series:
      - series: 'raftkv_integrity_verifications_total{job="raftkv", instance="a"}'
        values: 0x30 1x30 2x30
      - series: 'raftkv_integrity_verifications_total{job="raftkv", instance="b"}'
        values: 0x90
    promql_expr_test:
      - expr: *firing
        eval_time: 50m
        exp_samples: []
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvVerificationOverdue", job="raftkv", instance="b"}'}

  - name: a CA expires
    interval: 1m
    input_series:
      - series: 'raftkv_tls_certificate_expiry_timestamp_seconds{job="raftkv", instance="a", certificate="peer-ca"}'
        values: 1210500x30
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {value: 1, labels: '{alertname="RaftkvCertificateExpiring", job="raftkv", instance="a"}'}
    alert_rule_test:
      - alertname: RaftkvCertificateExpiring
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: raftkv, instance: a, certificate: peer-ca}
            exp_annotations:
              summary: A certificate of raftkv expires within 14 days.
              runbook_url: docs/troubleshooting.md#certificateexpiring
