# Alert rules for AiKv. List this file under `rule_files` in prometheus.yml.
#
# Give each cluster its own job, with "aikv" in its name. Rules on redis_* metrics also require aikv_ready, so
# that they do not match the servers of redis_exporter.
groups:
  # These rules have no `for`, because an outage that comes and goes would keep resetting it.
  - name: aikv-symptoms
    rules:
      - alert: AiKvRequestsRefused
        expr: increase(redis_errors_total{err=~"OOM|MISCONF|BUSY|NOREPLICAS"}[5m]) > 0 and on (job, instance) aikv_ready
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses requests with {{ $labels.err }}. Check INFO health."

      # An upgrade with a rollback restarts a server twice. A slower crash loop raises AiKvDown.
      - alert: AiKvRestarting
        expr: resets(redis_uptime_in_seconds[15m]) > 2 and on (job, instance) aikv_ready
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} keeps restarting. Check its log, and whether the kernel kills it."

      - alert: AiKvStalled
        expr: |
          max_over_time(aikv_longest_iteration_seconds[5m]) > 5
          # Shorter stalls count if each of the five minutes had one.
          or (min_over_time(aikv_longest_iteration_seconds[5m]) > 1 and aikv_longest_iteration_seconds offset 5m)
        labels: {severity: critical}
        annotations:
          summary: "All clients of {{ $labels.instance }} have waited for seconds. Check SLOWLOG GET."

      - alert: AiKvDiskFilling
        expr: aikv_warnings{kind="disk_filling"} > 0
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full. Free some space, or enlarge it."

      - alert: AiKvClientsNearLimit
        expr: aikv_warnings{kind="clients_near_limit"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 80% of maxclients. Its log names the hosts with the most connections."

      - alert: AiKvSlowAof
        expr: max_over_time(aikv_warnings{kind="slow_fsync"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Fsyncs on {{ $labels.instance }} are slow. Check the disk's load and its IOPS limit."

  - name: aikv-server
    rules:
      - alert: AiKvDown
        expr: up{job=~".*aikv.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot reach {{ $labels.instance }}. Check the process and its log."

      - alert: AiKvAllDown
        expr: max without (instance, pod) (up{job=~".*aikv.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus cannot reach any server of {{ $labels.job }}."

      - alert: AiKvNotReady
        expr: aikv_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails its health check. Its /health page gives the reason."

      # A failover causes a few of these errors, so they must last.
      - alert: AiKvWritesToReplica
        expr: rate(redis_errors_total{err="READONLY"}[2m]) > 0 and on (job, instance) aikv_ready
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "An application keeps writing to the replica {{ $labels.instance }}."

      - alert: AiKvResyncLoop
        expr: increase(redis_replica_resyncs_full[15m]) > 5 and on (job, instance) aikv_ready
        labels: {severity: warning}
        annotations:
          summary: "A replica of {{ $labels.instance }} repeats its full resync. The primary's log has the reason."

      - alert: AiKvSaturated
        expr: rate(redis_eventloop_duration_sum_usec_total[2m]) > 0.9e6 and on (job, instance) aikv_ready
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The main thread of {{ $labels.instance }} is always busy. See the top commands on its dashboard."

      - alert: AiKvPaused
        expr: rate(aikv_wait_seconds_total{cause="pause"}[1m]) > 0.5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: >-
            Clients of {{ $labels.instance }} are paused. If it is the source of a finished cutover, stop it, and do
            not unpause it. Otherwise run CLIENT UNPAUSE, or FAILOVER ABORT.

      - alert: AiKvMemoryNearLimit
        expr: aikv_warnings{kind="maxmemory_near_limit"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has filled 90% of maxmemory with data that it cannot evict."

      - alert: AiKvExemptDataNearLimit
        expr: redis_mem_exempt_bytes / (redis_memory_max_bytes > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The exempt databases of {{ $labels.instance }} fill over 90% of maxmemory. Writes will fail."

      # Fires at once, because the kernel may not wait.
      - alert: AiKvOutOfMemorySoon
        expr: |
          topk without (part) (1, aikv_memory_uncovered_bytes)
          and on (job, instance) redis_memory_used_rss_bytes > 0.9 * aikv_process_memory_limit_bytes
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.instance }} uses over 90% of the memory of its machine or container. The largest part outside
            maxmemory is {{ $labels.part }}. Lower maxmemory, or add memory.

      - alert: AiKvContainerFull
        expr: increase(redis_memory_guard_disconnections_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} closes connections to stay in its container. See its log."

      - alert: AiKvConnectionsRejected
        expr: increase(redis_rejected_connections_total[5m]) > 0 and on (job, instance) aikv_ready
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} rejects connections. Check maxclients."

      - alert: AiKvPersistenceFailing
        expr: |
          redis_rdb_last_bgsave_status * redis_aof_last_write_status * redis_aof_last_bgrewrite_status == 0
          and on (job, instance) aikv_ready
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its RDB file or AOF. Check its disk and its log."

      # The two thresholds suit a daily backup.
      - alert: AiKvBackupOverdue
        expr: time() - (aikv_last_backup_timestamp_seconds > 0) > 26 * 3600
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The last backup of {{ $labels.instance }} is over 26 hours old. Check the backup job."

      # Remove this rule for a cache. Unlike `for: 26h`, the offset is not reset by a restart.
      - alert: AiKvNeverBackedUp
        expr: aikv_last_backup_timestamp_seconds == 0 and aikv_last_backup_timestamp_seconds offset 26h
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no recorded backup. Schedule aikv backup."

      - alert: AiKvCertificateExpiring
        expr: aikv_warnings{kind="certificate_expiring"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} expires within 14 days."

  # Every node reports on every Raft group. A group is down only if no node sees it up.
  - name: aikv-cluster
    rules:
      - alert: AiKvShardDown
        expr: |
          max without (instance, pod) (aikv_raft_group_up) == 0
          and max without (instance, pod) (aikv_raft_group_slots) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.group }} has no leader. CLUSTER RAFT shows what it is waiting for."

      - alert: AiKvMetadataGroupDown
        expr: max without (instance, pod) (aikv_raft_group_up{group="metadata"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The metadata group of {{ $labels.job }} has no leader, so no failover can complete."

      - alert: AiKvNoFailureTolerated
        expr: |
          max without (instance, pod) (aikv_raft_group_failures_tolerated) == 0
          and max without (instance, pod) (aikv_raft_group_slots) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One more failure would stop shard {{ $labels.group }}. Do not restart its nodes."

      - alert: AiKvNodeFailed
        expr: max without (instance, pod) (aikv_cluster_failed_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} has failed. Restart it, or remove it with CLUSTER FORGET."

      - alert: AiKvCriticalFailureDomain
        expr: max without (instance, pod) (aikv_cluster_critical_domains) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one zone or host would stop part of {{ $labels.job }}. CLUSTER RAFT names it."

      - alert: AiKvClockSkew
        expr: max without (instance, pod) (aikv_cluster_clock_skew_seconds) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clocks of {{ $labels.job }} differ, so keys can expire early. The server log names the node."

      - alert: AiKvUnfitNode
        expr: max without (instance, pod) (aikv_cluster_unfit_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }} has a wrong clock, lacks the password or cannot be dialed. See CLUSTER RAFT."

      - alert: AiKvBrokenLink
        expr: max without (instance, pod) (aikv_warnings{kind="broken_link"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Two nodes of {{ $labels.job }} cannot connect, so a failover may fail. CLUSTER RAFT names them."

      # A failover raises this warning for a minute.
      - alert: AiKvRelayFailing
        expr: aikv_warnings{kind="relay_failing"} > 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot relay clients, or cannot open its Sentinel port. Check INFO health."

      - alert: AiKvSettingDiffers
        expr: max without (instance, pod, node) (aikv_cluster_setting_differs) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} differ in {{ $labels.setting }}. CLUSTER RAFT names them."

      # An edit is often followed by its command within minutes.
      - alert: AiKvSettingNotApplied
        expr: aikv_warnings{kind=~"edit_overridden|users_not_applied"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A change of a user or option has no effect on {{ $labels.instance }}. aikv status names it."

      # Two FAILOVERs and a rolling restart make up to five changes, which `increase` extrapolates to more.
      - alert: AiKvFrequentElections
        expr: round(increase(aikv_raft_leader_changes_seen_total[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen more than five leaders in 15 minutes. Check the network and CPU."

      - alert: AiKvSlowCommits
        expr: histogram_quantile(0.99, rate(aikv_raft_commit_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes on {{ $labels.instance }} wait over 100 ms for a majority."

      - alert: AiKvSlowDisk
        expr: histogram_quantile(0.99, rate(aikv_raft_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Fsyncs of the Raft log on {{ $labels.instance }} take over 100 ms, which delays failovers."

      - alert: AiKvNodeLagging
        expr: aikv_raft_commit_lag_entries > 1000 or aikv_raft_apply_lag_entries > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is over 1,000 log entries behind."

      - alert: AiKvNodeHalted
        expr: aikv_raft_halted_index > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot apply its Raft log. Its server log names the command."

      - alert: AiKvDiskStalled
        expr: aikv_raft_disk_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its Raft log. Its disk is full or hangs."

      - alert: AiKvDiskFull
        expr: aikv_raft_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no room for new data. Delete keys or add disk space."

      - alert: AiKvSnapshotsFailing
        expr: increase(aikv_raft_snapshots_failed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot save Raft snapshots, so its log grows. Check its disk."

  # Only a leader raises these warnings, so the rules must outlast a leader change.
  - name: aikv-standby
    rules:
      - alert: AiKvStandbyBehind
        expr: max without (instance, pod) (max_over_time(aikv_warnings{kind="standby_behind"}[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The standby {{ $labels.job }} has no current copy of its source. The log of its leader has the cause."

      - alert: AiKvStandbyStopped
        expr: max without (instance, pod) (max_over_time(aikv_warnings{kind="standby_stopped"}[1m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "The standby {{ $labels.job }} has stopped following its source. aikv status names the command to run."

      - alert: AiKvStandbyUsersDiffer
        expr: max without (instance, pod) (max_over_time(aikv_warnings{kind="standby_users_differ"}[1m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The users of the standby {{ $labels.job }} differ from those of its source. Compare ACL LIST."

      - alert: AiKvReplicaMissing
        expr: max without (instance, pod) (max_over_time(aikv_warnings{kind="replica_missing"}[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} lacks a replica or standby that expected-replicas requires."

      - alert: AiKvBacklogShort
        expr: max without (instance, pod) (max_over_time(aikv_warnings{kind="backlog_short"}[1m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The backlog of {{ $labels.job }} is too short for its standby. aikv status suggests a size."
