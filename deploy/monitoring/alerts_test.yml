# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster is silent
    interval: 1m
    input_series:
      - {series: 'up{job="trimq",instance="a"}', values: 1+0x30}
      - {series: 'trimq_leader{cluster="C",node_id="a"}', values: 1+0x30}
      - {series: 'rocketmq_send_to_dlq_messages_total{cluster="C",node_id="a"}', values: 0+0x30}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 20m, exp_samples: []}
  - name: one of two replica groups is down
    interval: 1m
    input_series:
      - {series: 'up{job="trimq",instance="a"}', values: 1+0x30}
      - {series: 'up{job="trimq",instance="b"}', values: 1+0x4 0+0x25}
      - {series: 'trimq_leader{cluster="C",node_id="a"}', values: 1+0x30}
      - {series: 'trimq_leader{cluster="C",node_id="b"}', values: 1+0x4 stale}
    promql_expr_test:
      - expr: count by (alertname, node_id, instance) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="TrimqGroupDown",node_id="b"}', value: 1}
          - {labels: '{alertname="TrimqReplicaUnreachable",instance="b"}', value: 1}
  - name: the login was refused from the start
    interval: 1m
    input_series:
      - {series: 'up{job="trimq",instance="a"}', values: 0+0x30}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="TrimqNoMetrics"}', value: 1}
          - {labels: '{alertname="TrimqReplicaUnreachable"}', value: 1}
  - name: the first dead letter, in a series that started at 0 and in a new one
    interval: 1m
    input_series:
      - {series: 'rocketmq_send_to_dlq_messages_total{node_id="a",consumer_group="g"}', values: 0+0x19 1+0x30}
      - {series: 'rocketmq_send_to_dlq_messages_total{node_id="b",consumer_group="g"}', values: _x20 1+0x30}
    promql_expr_test:
      - expr: count by (node_id) (ALERTS{alertname="TrimqDeadLetters"})
        eval_time: 22m
        exp_samples:
          - {labels: '{node_id="a"}', value: 1}
          - {labels: '{node_id="b"}', value: 1}
      - {expr: 'ALERTS{alertname="TrimqDeadLetters"}', eval_time: 45m, exp_samples: []}
  - name: tiers, certificates, quotas and registrations, each faulty at a and healthy at b
    interval: 1m
    input_series:
      - {series: 'trimq_leader{node_id="a"}', values: 1+0x30}
      - {series: 'trimq_tier_away{node_id="a"}', values: 1+0x9 0+0x20}
      - {series: 'trimq_tier_away{node_id="b"}', values: 0+0x30}
      - {series: 'trimq_tier_write_failing{node_id="a"}', values: 1+0x30}
      - {series: 'trimq_tier_write_failing{node_id="b"}', values: 0+0x30}
      - {series: 'trimq_tier_damaged_objects{node_id="a"}', values: 1+0x30}
      - {series: 'trimq_tier_damaged_objects{node_id="b"}', values: 0+0x30}
      - {series: 'trimq_certificate_expiry_timestamp_seconds{node_id="a"}', values: 2592600+0x30}
      - {series: 'trimq_certificate_expiry_timestamp_seconds{node_id="b"}', values: 2600000+0x30}
      - {series: 'trimq_quota_refused_total{account="a"}', values: 0+0x17 1+0x12}
      - {series: 'trimq_quota_refused_total{account="b"}', values: 7+0x30}
      - {series: 'trimq_registrations_failing{node_id="a"}', values: 0+0x9 1+0x20}
      - {series: 'trimq_registrations_failing{node_id="b"}', values: 0+0x30}
    promql_expr_test:
      - expr: count by (alertname, node_id) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="TrimqTierUnavailable",node_id="a"}', value: 1}
      - expr: count by (alertname, node_id, account) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TrimqTierRefusesWrites",node_id="a"}', value: 1}
          - {labels: '{alertname="TrimqTierObjectsUnreadable",node_id="a"}', value: 1}
          - {labels: '{alertname="TrimqCertificateExpires",node_id="a"}', value: 1}
          - {labels: '{alertname="TrimqQuotaRefusals",account="a"}', value: 1}
          - {labels: '{alertname="TrimqRegistrationFails",node_id="a"}', value: 1}
  - name: task a has lost its worker, b has an old job, and c is idle without a worker
    interval: 1m
    input_series:
      - {series: 'trimq_leader{node_id="a"}', values: 1+0x30}
      - {series: 'trimq_jobs{topic="a",state="waiting"}', values: 5+0x30}
      - {series: 'trimq_jobs{topic="b",state="retrying"}', values: 1+0x30}
      - {series: 'trimq_jobs{topic="c",state="waiting"}', values: 0+0x30}
      - {series: 'trimq_jobs{topic="c",state="dead"}', values: 3+0x30}
      - {series: 'trimq_task_workers{topic="a"}', values: 1+0x9 0+0x20}
      - {series: 'trimq_task_workers{topic="b"}', values: 2+0x30}
      - {series: 'trimq_task_workers{topic="c"}', values: 0+0x30}
      - {series: 'trimq_oldest_job_age_seconds{topic="b"}', values: 3000+60x30}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname, topic) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="TrimqTaskWithoutWorker",topic="a"}', value: 1}
          - {labels: '{alertname="TrimqJobIsOld",topic="b"}', value: 1}
