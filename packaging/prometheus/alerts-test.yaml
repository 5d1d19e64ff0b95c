# Unit tests for alerts.yaml. Run them with `promtool test rules alerts-test.yaml`.
# Each test lists the complete set of alerts, so series that must stay silent are checked too.
rule_files: [alerts.yaml]

tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="aikv",instance="bad"}', values: 0x30}
      - {series: 'up{job="aikv",instance="good"}', values: 1x30}
      - {series: 'up{job="other",instance="other"}', values: 0x30}
    alert_rule_test:
      - alertname: AiKvDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "Prometheus cannot reach bad. Check the process and its log."

  - interval: 1m
    input_series:
      - {series: 'up{job="aikv",instance="bad"}', values: 0x30}
      - {series: 'up{job="aikv-2",instance="a"}', values: 0x30}
      - {series: 'up{job="aikv-2",instance="b"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvAllDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv}
            exp_annotations:
              summary: "Prometheus cannot reach any server of aikv."

  - interval: 1m
    input_series:
      - {series: 'aikv_ready{job="aikv",instance="bad"}', values: 0x30}
      - {series: 'aikv_ready{job="aikv",instance="good"}', values: 1x18 0 0 1x10}
    alert_rule_test:
      - alertname: AiKvNotReady
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad fails its health check. Its /health page gives the reason."

  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="aikv",instance="bad",kind="maxmemory_near_limit"}', values: 1x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="maxmemory_near_limit"}', values: 0x17 1x12}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="import_mode"}', values: 1x30}
      - {series: 'redis_memory_max_bytes{job="aikv",instance="cache"}', values: 100x30}
      - {series: 'redis_mem_exempt_bytes{job="aikv",instance="cache"}', values: 92x30}
      - {series: 'redis_memory_max_bytes{job="aikv",instance="good"}', values: 100x30}
      - {series: 'redis_mem_exempt_bytes{job="aikv",instance="good"}', values: 80x30}
    alert_rule_test:
      - alertname: AiKvExemptDataNearLimit
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: cache}
            exp_annotations:
              summary: "The exempt databases of cache fill over 90% of maxmemory. Writes will fail."
      - alertname: AiKvMemoryNearLimit
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad, kind: maxmemory_near_limit}
            exp_annotations:
              summary: "bad has filled 90% of maxmemory with data that it cannot evict."

  - interval: 1m
    input_series:
      - {series: 'redis_memory_used_rss_bytes{job="aikv",instance="bad"}', values: 91x30}
      - {series: 'aikv_process_memory_limit_bytes{job="aikv",instance="bad"}', values: 100x30}
      - {series: 'aikv_memory_uncovered_bytes{job="aikv",instance="bad",part="fragmentation"}', values: 12x30}
      - {series: 'aikv_memory_uncovered_bytes{job="aikv",instance="bad",part="other"}', values: 4x30}
      - {series: 'redis_memory_used_rss_bytes{job="aikv",instance="good"}', values: 89x30}
      - {series: 'aikv_process_memory_limit_bytes{job="aikv",instance="good"}', values: 100x30}
      - {series: 'aikv_memory_uncovered_bytes{job="aikv",instance="good",part="other"}', values: 14x30}
    alert_rule_test:
      - alertname: AiKvOutOfMemorySoon
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad, part: fragmentation}
            exp_annotations:
              summary: >-
                bad uses over 90% of the memory of its machine or container. The largest part outside
                maxmemory is fragmentation. Lower maxmemory, or add memory.

  - interval: 1m
    input_series:
      - {series: 'aikv_ready{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_ready{job="aikv",instance="good"}', values: 1x30}
      - {series: 'redis_rejected_connections_total{job="aikv",instance="bad"}', values: 0+1x30}
      - {series: 'redis_rejected_connections_total{job="aikv",instance="good"}', values: 7x30}
    alert_rule_test:
      - alertname: AiKvConnectionsRejected
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad rejects connections. Check maxclients."

  - interval: 1m
    input_series:
      - {series: 'aikv_ready{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_ready{job="aikv",instance="good"}', values: 1x30}
      - {series: 'redis_rdb_last_bgsave_status{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'redis_aof_last_write_status{job="aikv",instance="bad"}', values: 0x30}
      - {series: 'redis_aof_last_bgrewrite_status{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'redis_rdb_last_bgsave_status{job="aikv",instance="good"}', values: 1x30}
      - {series: 'redis_aof_last_write_status{job="aikv",instance="good"}', values: 1x30}
      - {series: 'redis_aof_last_bgrewrite_status{job="aikv",instance="good"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvPersistenceFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad cannot write its RDB file or AOF. Check its disk and its log."

  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="aikv",instance="bad",kind="certificate_expiring"}', values: 1x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="certificate_expiring"}', values: 0x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="import_mode"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvCertificateExpiring
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad, kind: certificate_expiring}
            exp_annotations:
              summary: "A TLS certificate of bad expires within 14 days."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_group_up{job="aikv",instance="bad",group="a"}', values: 0x30}
      - {series: 'aikv_raft_group_slots{job="aikv",instance="bad",group="a"}', values: 100x30}
      - {series: 'aikv_raft_group_up{job="aikv",instance="bad",group="b"}', values: 0x30}
      - {series: 'aikv_raft_group_up{job="aikv",instance="good",group="b"}', values: 1x30}
      - {series: 'aikv_raft_group_slots{job="aikv",instance="bad",group="b"}', values: 100x30}
      - {series: 'aikv_raft_group_up{job="aikv",instance="bad",group="empty"}', values: 0x30}
      - {series: 'aikv_raft_group_slots{job="aikv",instance="bad",group="empty"}', values: 0x30}
    alert_rule_test:
      - alertname: AiKvShardDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, group: a}
            exp_annotations:
              summary: "Shard a has no leader. CLUSTER RAFT shows what it is waiting for."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_group_up{job="aikv",instance="bad",group="metadata"}', values: 0x30}
      - {series: 'aikv_raft_group_up{job="aikv",instance="bad",group="a"}', values: 0x30}
    alert_rule_test:
      - alertname: AiKvMetadataGroupDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, group: metadata}
            exp_annotations:
              summary: "The metadata group of aikv has no leader, so no failover can complete."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_group_failures_tolerated{job="aikv",instance="bad",group="a"}', values: 0x30}
      - {series: 'aikv_raft_group_slots{job="aikv",instance="bad",group="a"}', values: 100x30}
      - {series: 'aikv_raft_group_failures_tolerated{job="aikv",instance="bad",group="restarting"}', values: 1x15 0x15}
      - {series: 'aikv_raft_group_slots{job="aikv",instance="bad",group="restarting"}', values: 100x30}
    alert_rule_test:
      - alertname: AiKvNoFailureTolerated
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, group: a}
            exp_annotations:
              summary: "One more failure would stop shard a. Do not restart its nodes."

  - interval: 1m
    input_series:
      - {series: 'aikv_cluster_failed_nodes{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_cluster_failed_nodes{job="aikv",instance="good"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvNodeFailed
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv}
            exp_annotations:
              summary: "A node of aikv has failed. Restart it, or remove it with CLUSTER FORGET."

  - interval: 1m
    input_series:
      - {series: 'aikv_cluster_critical_domains{job="aikv",instance="bad"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvCriticalFailureDomain
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv}
            exp_annotations:
              summary: "The loss of one zone or host would stop part of aikv. CLUSTER RAFT names it."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_leader_changes_seen_total{job="aikv",instance="bad"}', values: 0+1x30}
      - {series: 'aikv_raft_leader_changes_seen_total{job="aikv",instance="good"}', values: 1x10 2 3 4 5 6x15}
    alert_rule_test:
      - alertname: AiKvFrequentElections
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad has seen more than five leaders in 15 minutes. Check the network and CPU."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_commit_duration_seconds_bucket{job="aikv",instance="bad",le="0.05"}', values: 0+1x30}
      - {series: 'aikv_raft_commit_duration_seconds_bucket{job="aikv",instance="bad",le="2"}', values: 0+100x30}
      - {series: 'aikv_raft_commit_duration_seconds_bucket{job="aikv",instance="bad",le="+Inf"}', values: 0+100x30}
      - {series: 'aikv_raft_commit_duration_seconds_bucket{job="aikv",instance="good",le="0.05"}', values: 0+100x30}
      - {series: 'aikv_raft_commit_duration_seconds_bucket{job="aikv",instance="good",le="+Inf"}', values: 0+100x30}
    alert_rule_test:
      - alertname: AiKvSlowCommits
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "Writes on bad wait over 100 ms for a majority."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_wal_fsync_duration_seconds_bucket{job="aikv",instance="bad",le="0.06"}', values: 0+1x30}
      - {series: 'aikv_raft_wal_fsync_duration_seconds_bucket{job="aikv",instance="bad",le="0.25"}', values: 0+100x30}
      - {series: 'aikv_raft_wal_fsync_duration_seconds_bucket{job="aikv",instance="bad",le="+Inf"}', values: 0+100x30}
      - {series: 'aikv_raft_wal_fsync_duration_seconds_bucket{job="aikv",instance="good",le="0.06"}', values: 0+100x30}
      - {series: 'aikv_raft_wal_fsync_duration_seconds_bucket{job="aikv",instance="good",le="+Inf"}', values: 0+100x30}
    alert_rule_test:
      - alertname: AiKvSlowDisk
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "Fsyncs of the Raft log on bad take over 100 ms, which delays failovers."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_apply_lag_entries{job="aikv",instance="bad"}', values: 5000x30}
      - {series: 'aikv_raft_commit_lag_entries{job="aikv",instance="good"}', values: 10x30}
    alert_rule_test:
      - alertname: AiKvNodeLagging
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad is over 1,000 log entries behind."

  - interval: 1m
    input_series:
      - {series: 'aikv_cluster_clock_skew_seconds{job="bad",instance="a"}', values: 7200x30}
      - {series: 'aikv_cluster_clock_skew_seconds{job="good",instance="b"}', values: 0.01x30}
    alert_rule_test:
      - alertname: AiKvClockSkew
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bad}
            exp_annotations:
              summary: "The clocks of bad differ, so keys can expire early. The server log names the node."

  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="bad",instance="a",kind="broken_link"}', values: 1x10}
      - {series: 'aikv_warnings{job="bad",instance="b",kind="broken_link"}', values: 1x10}
      - {series: 'aikv_warnings{job="good",instance="c",kind="broken_link"}', values: 0x10}
      - {series: 'aikv_warnings{job="bad",instance="a",kind="relay_failing"}', values: 1x10}
      - {series: 'aikv_warnings{job="good",instance="c",kind="relay_failing"}', values: 0 0 0 0 1 1 0}
    alert_rule_test:
      - alertname: AiKvBrokenLink
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: bad, kind: broken_link}
            exp_annotations:
              summary: "Two nodes of bad cannot connect, so a failover may fail. CLUSTER RAFT names them."
      - alertname: AiKvRelayFailing
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: bad, instance: a, kind: relay_failing}
            exp_annotations:
              summary: "a cannot relay clients, or cannot open its Sentinel port. Check INFO health."

  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="aikv",instance="a",kind="edit_overridden"}', values: 1x30}
      - {series: 'aikv_warnings{job="aikv",instance="b",kind="users_not_applied"}', values: 1x30}
      - {series: 'aikv_warnings{job="aikv",instance="c",kind="edit_overridden"}', values: 0x15 1x15}
    alert_rule_test:
      - alertname: AiKvSettingNotApplied
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: a, kind: edit_overridden}
            exp_annotations:
              summary: "A change of a user or option has no effect on a. aikv status names it."
          - exp_labels: {severity: warning, job: aikv, instance: b, kind: users_not_applied}
            exp_annotations:
              summary: "A change of a user or option has no effect on b. aikv status names it."

  - interval: 1m
    input_series:
      - {series: 'aikv_cluster_unfit_nodes{job="bad",instance="a"}', values: 1x30}
      - {series: 'aikv_cluster_unfit_nodes{job="good",instance="b"}', values: 0x30}
      - {series: 'aikv_cluster_setting_differs{job="bad",instance="a",node="c",setting="users"}', values: 1x30}
      - {series: 'aikv_cluster_setting_differs{job="bad",instance="c",node="a",setting="users"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvUnfitNode
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bad}
            exp_annotations:
              summary: "A node of bad has a wrong clock, lacks the password or cannot be dialed. See CLUSTER RAFT."
      - alertname: AiKvSettingDiffers
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bad, setting: users}
            exp_annotations:
              summary: "The nodes of bad differ in users. CLUSTER RAFT names them."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_halted_index{job="aikv",instance="bad"}', values: 7x30}
      - {series: 'aikv_raft_halted_index{job="aikv",instance="good"}', values: 0x30}
    alert_rule_test:
      - alertname: AiKvNodeHalted
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad cannot apply its Raft log. Its server log names the command."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_disk_stalled{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_raft_disk_stalled{job="aikv",instance="good"}', values: 0x30}
    alert_rule_test:
      - alertname: AiKvDiskStalled
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad cannot write its Raft log. Its disk is full or hangs."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_disk_full{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_raft_disk_full{job="aikv",instance="good"}', values: 0x30}
    alert_rule_test:
      - alertname: AiKvDiskFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad has no room for new data. Delete keys or add disk space."

  - interval: 1m
    input_series:
      - {series: 'aikv_raft_snapshots_failed_total{job="aikv",instance="bad"}', values: 0+1x30}
      - {series: 'aikv_raft_snapshots_failed_total{job="aikv",instance="good"}', values: 3x30}
    alert_rule_test:
      - alertname: AiKvSnapshotsFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad cannot save Raft snapshots, so its log grows. Check its disk."

  - interval: 1m
    input_series:
      - {series: 'aikv_last_backup_timestamp_seconds{job="aikv",instance="old"}', values: 60x1620}
      - {series: 'aikv_last_backup_timestamp_seconds{job="aikv",instance="good"}', values: 60x1440 86400x180}
      - {series: 'aikv_last_backup_timestamp_seconds{job="aikv",instance="never"}', values: 0x800 _x20 0x800}
      - {series: 'aikv_last_backup_timestamp_seconds{job="aikv",instance="new"}', values: _x1000 0x620}
    alert_rule_test:
      - alertname: AiKvBackupOverdue
        eval_time: 27h
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: old}
            exp_annotations:
              summary: "The last backup of old is over 26 hours old. Check the backup job."
      - alertname: AiKvNeverBackedUp
        eval_time: 27h
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: never}
            exp_annotations:
              summary: "never has no recorded backup. Schedule aikv backup."

  - interval: 1m
    input_series:
      - {series: 'redis_memory_guard_disconnections_total{job="aikv",instance="b"}', values: 0+1x30}
      - {series: 'redis_memory_guard_disconnections_total{job="aikv",instance="good"}', values: 7x30}
    alert_rule_test:
      - alertname: AiKvContainerFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: b}
            exp_annotations:
              summary: "b closes connections to stay in its container. See its log."

  - interval: 1m
    input_series:
      - {series: 'aikv_ready{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_ready{job="aikv",instance="good"}', values: 1x30}
      - {series: 'redis_errors_total{job="aikv",instance="bad",err="OOM"}', values: 0x17 9x12}
      - {series: 'redis_errors_total{job="aikv",instance="good",err="OOM"}', values: 9x30}
      - {series: 'redis_errors_total{job="aikv",instance="good",err="ERR"}', values: 0+1x30}
      - {series: 'redis_errors_total{job="aikv",instance="redis",err="OOM"}', values: 0+1x30}
    alert_rule_test:
      - alertname: AiKvRequestsRefused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad, err: OOM}
            exp_annotations:
              summary: "bad refuses requests with OOM. Check INFO health."

  - interval: 1m
    input_series:
      - {series: 'aikv_ready{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_ready{job="aikv",instance="good"}', values: 1x30}
      - {series: 'redis_uptime_in_seconds{job="aikv",instance="bad"}', values: 0+60x10 0+60x2 0+60x2 0+60x13}
      - {series: 'redis_uptime_in_seconds{job="aikv",instance="good"}', values: 0+60x10 0+60x4 0+60x14}
    alert_rule_test:
      - alertname: AiKvRestarting
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad}
            exp_annotations:
              summary: "bad keeps restarting. Check its log, and whether the kernel kills it."

  - interval: 1m
    input_series:
      - {series: 'aikv_longest_iteration_seconds{job="aikv",instance="bad"}', values: 0x17 11 0x11}
      - {series: 'aikv_longest_iteration_seconds{job="aikv",instance="often"}', values: 2x30}
      - {series: 'aikv_longest_iteration_seconds{job="aikv",instance="good"}', values: 0x17 2 0x11}
      - {series: 'aikv_longest_iteration_seconds{job="aikv",instance="new"}', values: _x20 2}
    alert_rule_test:
      - alertname: AiKvStalled
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad}
            exp_annotations:
              summary: "All clients of bad have waited for seconds. Check SLOWLOG GET."
          - exp_labels: {severity: critical, job: aikv, instance: often}
            exp_annotations:
              summary: "All clients of often have waited for seconds. Check SLOWLOG GET."

  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="aikv",instance="bad",kind="disk_filling"}', values: 1x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="disk_filling"}', values: 0x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="import_mode"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvDiskFilling
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad, kind: disk_filling}
            exp_annotations:
              summary: "The disk of bad is nearly full. Free some space, or enlarge it."

  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="aikv",instance="bad",kind="clients_near_limit"}', values: 1x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="clients_near_limit"}', values: 0x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="import_mode"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvClientsNearLimit
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad, kind: clients_near_limit}
            exp_annotations:
              summary: "bad uses over 80% of maxclients. Its log names the hosts with the most connections."

  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="aikv",instance="bad",kind="slow_fsync"}', values: 0x17 1 0x11}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="slow_fsync"}', values: 0x30}
      - {series: 'aikv_warnings{job="aikv",instance="good",kind="import_mode"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvSlowAof
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad, kind: slow_fsync}
            exp_annotations:
              summary: "Fsyncs on bad are slow. Check the disk's load and its IOPS limit."

  - interval: 1m
    input_series:
      - {series: 'aikv_ready{job="aikv",instance="bad"}', values: 1x30}
      - {series: 'aikv_ready{job="aikv",instance="good"}', values: 1x30}
      - {series: 'redis_errors_total{job="aikv",instance="bad",err="READONLY"}', values: 0+600x30}
      - {series: 'redis_errors_total{job="aikv",instance="good",err="READONLY"}', values: 0x18 50x11}
      - {series: 'redis_replica_resyncs_full{job="aikv",instance="bad"}', values: 0+2x30}
      - {series: 'redis_replica_resyncs_full{job="aikv",instance="good"}', values: 0x10 3x19}
      - {series: 'redis_eventloop_duration_sum_usec_total{job="aikv",instance="bad"}', values: 0+58000000x30}
      - {series: 'redis_eventloop_duration_sum_usec_total{job="aikv",instance="good"}', values: 0+45000000x30}
    alert_rule_test:
      - alertname: AiKvWritesToReplica
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad, err: READONLY}
            exp_annotations:
              summary: "An application keeps writing to the replica bad."
      - alertname: AiKvResyncLoop
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "A replica of bad repeats its full resync. The primary's log has the reason."
      - alertname: AiKvSaturated
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "The main thread of bad is always busy. See the top commands on its dashboard."

  - interval: 15s
    input_series:
      - {series: 'aikv_wait_seconds_total{job="aikv",instance="bad",cause="pause"}', values: 0+15x90}
      - {series: 'aikv_wait_seconds_total{job="aikv",instance="good",cause="pause"}', values: 0x78 500x11}
      - {series: 'aikv_wait_seconds_total{job="aikv",instance="good",cause="durability"}', values: 0+15x90}
    alert_rule_test:
      - alertname: AiKvPaused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: aikv, instance: bad, cause: pause}
            exp_annotations:
              summary: >-
                Clients of bad are paused. If it is the source of a finished cutover, stop it, and do
                not unpause it. Otherwise run CLIENT UNPAUSE, or FAILOVER ABORT.

  # A crash loop with the longest back-off of Kubernetes has too few restarts for AiKvRestarting.
  - interval: 1m
    input_series:
      - {series: 'up{job="aikv",instance="bad"}', values: 1 0x4 1 0x4 1 0x4 1 0x4}
      - {series: 'up{job="aikv",instance="good"}', values: 1x30}
    alert_rule_test:
      - alertname: AiKvDown
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, job: aikv, instance: bad}
            exp_annotations:
              summary: "Prometheus cannot reach bad. Check the process and its log."

  # The leader changes from a to b.
  - interval: 1m
    input_series:
      - {series: 'aikv_warnings{job="bad",instance="a",kind="standby_behind"}', values: 1x18 0x11}
      - {series: 'aikv_warnings{job="bad",instance="b",kind="standby_behind"}', values: 0x18 1x11}
      - {series: 'aikv_warnings{job="good",instance="c",kind="standby_behind"}', values: 1x5 0x24}
      - {series: 'aikv_warnings{job="bad",instance="a",kind="standby_stopped"}', values: 1x18 0x11}
      - {series: 'aikv_warnings{job="bad",instance="b",kind="standby_stopped"}', values: 0x18 1x11}
      - {series: 'aikv_warnings{job="good",instance="c",kind="standby_stopped"}', values: 1x5 0x24}
      - {series: 'aikv_warnings{job="bad",instance="a",kind="standby_users_differ"}', values: 1x18 0x11}
      - {series: 'aikv_warnings{job="bad",instance="b",kind="standby_users_differ"}', values: 0x18 1x11}
      - {series: 'aikv_warnings{job="good",instance="c",kind="standby_users_differ"}', values: 1x5 0x24}
      - {series: 'aikv_warnings{job="bad",instance="a",kind="replica_missing"}', values: 1x18 0x11}
      - {series: 'aikv_warnings{job="bad",instance="b",kind="replica_missing"}', values: 0x18 1x11}
      - {series: 'aikv_warnings{job="good",instance="c",kind="replica_missing"}', values: 1x5 0x24}
      - {series: 'aikv_warnings{job="bad",instance="a",kind="backlog_short"}', values: 1x18 0x11}
      - {series: 'aikv_warnings{job="bad",instance="b",kind="backlog_short"}', values: 0x18 1x11}
      - {series: 'aikv_warnings{job="good",instance="c",kind="backlog_short"}', values: 1x5 0x24}
    alert_rule_test:
      - alertname: AiKvStandbyBehind
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: bad, kind: standby_behind}
            exp_annotations:
              summary: "The standby bad has no current copy of its source. The log of its leader has the cause."
      - alertname: AiKvStandbyStopped
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: bad, kind: standby_stopped}
            exp_annotations:
              summary: "The standby bad has stopped following its source. aikv status names the command to run."
      - alertname: AiKvStandbyUsersDiffer
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bad, kind: standby_users_differ}
            exp_annotations:
              summary: "The users of the standby bad differ from those of its source. Compare ACL LIST."
      - alertname: AiKvReplicaMissing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: bad, kind: replica_missing}
            exp_annotations:
              summary: "bad lacks a replica or standby that expected-replicas requires."
      - alertname: AiKvBacklogShort
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: bad, kind: backlog_short}
            exp_annotations:
              summary: "The backlog of bad is too short for its standby. aikv status suggests a size."
