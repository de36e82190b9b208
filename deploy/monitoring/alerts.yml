# Alerts for Prometheus: add this file to `rule_files`. docs/reference/operations.md explains how to respond to each.
groups:
  - name: trimq
    rules:
      # A replica that is down exports nothing, so the other rules stay silent. These three cover that case.
      - alert: TrimqReplicaUnreachable
        expr: up{job="trimq"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped: it is down, or refuses the login. Its state is unknown."
      - alert: TrimqGroupDown
        expr: >-
          group by (cluster, node_id) (max_over_time(trimq_leader[1d]))
          unless group by (cluster, node_id) (trimq_leader)
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "No replica of {{ $labels.node_id }} can be scraped. See `trimq doctor`."
      - alert: TrimqNoMetrics
        expr: absent(trimq_leader)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "No broker can be scraped: check the brokers, the targets and basic_auth."
      - alert: TrimqNoLeader
        expr: max by (cluster, node_id) (trimq_leader) == 0
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node_id }} has no leader and accepts no writes. See `trimq broker list`."
      - alert: TrimqNextFailureStopsWrites
        expr: max by (cluster, node_id) (trimq_spare_voters) < 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} cannot tolerate another failure: restore the missing replica."
      - alert: TrimqReplicaBehind
        expr: max by (cluster, node_id, peer) (trimq_replica_lag_bytes) > 268435456
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} lags {{ $value | humanize1024 }}B behind the leader of {{ $labels.node_id }}."
      - alert: TrimqFollowersUnlinked
        expr: >-
          max by (cluster, node_id) (trimq_unlinked_voters) > 0
          and min by (cluster, node_id) (trimq_replica_connected) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Followers of {{ $labels.node_id }} cannot reach each other. See `trimq doctor`."
      - alert: TrimqLearnerNotPromoted
        expr: >-
          max by (cluster, node_id) (trimq_learners) > 0
          unless max by (cluster, node_id) (trimq_replica_lag_bytes) > 268435456
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.node_id }} copies the log but does not vote. See `trimq doctor`."
      - alert: TrimqSettingsDiffer
        expr: max by (cluster, node_id) (trimq_settings_checksum) != min by (cluster, node_id) (trimq_settings_checksum)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The replicas of {{ $labels.node_id }} differ in retention or other settings. See `trimq doctor`."
      - alert: TrimqDiskUnreadable
        expr: increase(trimq_read_failures_total[2m]) > 0
        labels: {severity: page}
        annotations:
          summary: "Consumers cannot read from the disk of {{ $labels.replica }} ({{ $labels.node_id }})."
      - alert: TrimqReplicaUnhealthy
        expr: trimq_replica_unhealthy > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The store of {{ $labels.replica }} ({{ $labels.node_id }}) has a fault. See `trimq doctor`."
      - alert: TrimqMessagesDiverged
        expr: trimq_diverged_messages > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.replica }} has messages that {{ $labels.node_id }} lost. See `trimq doctor`."
      - alert: TrimqLogReplaced
        expr: trimq_log_id != last_over_time(trimq_log_id[7d] offset 15m)
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.replica }} ({{ $labels.node_id }}) has another log than before. See `trimq doctor`."
      - alert: TrimqClockWrong
        expr: abs(trimq_clock_timestamp_seconds - timestamp(trimq_clock_timestamp_seconds)) > 2
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.replica }} ({{ $labels.node_id }}) is {{ $value }} s off: check NTP."
      - alert: TrimqLeadersChange
        expr: changes(max by (cluster, node_id) (trimq_term)[15m:15s]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} had {{ $value }} elections in 15 minutes: check for stalls and network faults."
      - alert: TrimqCrashLoop
        expr: >-
          sum by (cluster, node_id) (trimq_recent_crashes) > 3
          and max by (cluster, node_id) (trimq_recent_crashes) > 1
        labels: {severity: warning}
        annotations:
          summary: "The replicas of {{ $labels.node_id }} have failed {{ $value }} times in 15 minutes: see their logs."
      - alert: TrimqSlowDisk
        expr: >-
          histogram_quantile(0.99,
          sum by (cluster, node_id, replica, le) (rate(trimq_disk_write_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The p99 disk write latency of {{ $labels.replica }} ({{ $labels.node_id }}) is {{ $value }} s."
      - alert: TrimqProcessorTaken
        expr: >-
          histogram_quantile(0.99,
          sum by (cluster, node_id, replica, le) (rate(trimq_loop_late_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The p99 event loop delay of {{ $labels.replica }} ({{ $labels.node_id }}) is {{ $value }} s."
      - alert: TrimqSendsRefused
        expr: sum by (cluster, node_id) (rate(trimq_put_refused_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} is rejecting sends: see the clients' logs for the reason."
      - alert: TrimqDiskFills
        expr: trimq_disk_free_bytes / (trimq_disk_free_bytes + rocketmq_storage_size_bytes) < 0.2
        for: 2m
        labels: {severity: page}
        annotations:
          summary: >-
            The disk of {{ $labels.replica }} ({{ $labels.node_id }}) is over 80% full. By default, unread messages are
            deleted from 85%.
      - alert: TrimqConsumersLate
        expr: >-
          max by (cluster, consumer_group, topic)
          (rocketmq_consumer_lag_latency_milliseconds{is_system="false"}) > 600000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.consumer_group }} is {{ $value }} ms behind in {{ $labels.topic }}."
      - alert: TrimqTaskWithoutWorker
        expr: >-
          sum by (cluster, consumer_group, topic) (trimq_jobs{state=~"waiting|retrying|running"}) > 0
          and max by (cluster, consumer_group, topic) (trimq_task_workers) == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.topic }} has {{ $value }} jobs and no worker. See `trimq job list`."
      - alert: TrimqJobIsOld
        expr: max by (cluster, consumer_group, topic) (trimq_oldest_job_age_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job of {{ $labels.topic }} is unfinished after {{ $value | humanizeDuration }}. See `trimq job list`."
      - alert: TrimqDeadLetters
        # The second term covers a series whose first sample is already above 0.
        expr: >-
          sum by (cluster, node_id) (increase(rocketmq_send_to_dlq_messages_total[10m]) > 0
          or (rocketmq_send_to_dlq_messages_total > 0
          unless last_over_time(rocketmq_send_to_dlq_messages_total[1h] offset 10m))) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages were dead-lettered. See `trimq dlq list GROUP`."
      - alert: TrimqBackgroundTaskFails
        expr: sum by (cluster, node_id) (increase(trimq_task_failures_total[10m])) > 0
        labels: {severity: page}
        annotations:
          summary: "A background task of {{ $labels.node_id }} failed: see the broker's log for the traceback."
      - alert: TrimqMessagesPassAGroupBy
        expr: max by (cluster, node_id) (trimq_groups_subscribed_differently + trimq_client_ids_doubled) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "A consumer group's members have different filters or the same id, so some of its messages wait. See `trimq group list`."
      - alert: TrimqTierUnavailable
        expr: trimq_tier_away > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "The tier of {{ $labels.replica }} ({{ $labels.node_id }}) is unavailable. See `trimq doctor`."
      - alert: TrimqTierRefusesWrites
        expr: trimq_tier_write_failing > 0 unless trimq_tier_away > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: >-
            The tier of {{ $labels.replica }} ({{ $labels.node_id }}) is full or refuses writes. See `trimq doctor`.
      - alert: TrimqTierObjectsUnreadable
        expr: trimq_tier_damaged_objects > 0 unless trimq_tier_away > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            The tier of {{ $labels.replica }} ({{ $labels.node_id }}) has unreadable objects. See `trimq doctor`.
      - alert: TrimqCertificateExpires
        expr: trimq_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: >-
            The {{ $labels.kind }} of {{ $labels.instance }} expires within 30 days. Renew it with `trimq certs`;
            `trimq doctor` prints the command.
      - alert: TrimqQuotaRefusals
        expr: sum by (cluster, account, quota) (increase(trimq_quota_refused_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: >-
            Account {{ $labels.account }} is being refused for its quota {{ $labels.quota }}.
            See `trimq account quota {{ $labels.account }}`.
      - alert: TrimqKeysNeedAnAccount
        expr: sum by (cluster, node_id) (increase(trimq_keys_without_account_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} refuses sends with idempotency keys. See `trimq doctor`."
      - alert: TrimqRegistrationFails
        expr: trimq_registrations_failing > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            A name server may lack the routes of {{ $labels.replica }} ({{ $labels.node_id }}). See `trimq doctor`.
