# Tests of the alerts about expiry. They span over a day, so they evaluate the rules less often.
rule_files: [alerts.yml, expiry_alerts.yml]
evaluation_interval: 10m
tests:
  - name: the node restarts after expiry in two namespaces, and only one job runs again
    interval: 1h
    input_series:
      - {series: 'statehouse_last_thread_expiry_timestamp_seconds{job="a",instance="n1",thread_namespace="x"}', values: '_ 3600 stale'}
      - {series: 'statehouse_last_thread_expiry_timestamp_seconds{job="a",instance="n1",thread_namespace="y"}', values: '_ 3600 _x23 90000x6'}
    alert_rule_test:
      - {eval_time: 27h, alertname: StatehouseThreadExpiryOverdue, exp_alerts: []}
      - eval_time: 29h
        alertname: StatehouseThreadExpiryOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: a, thread_namespace: x}
            exp_annotations: {summary: "Idle threads in the namespace x of a have not been expired for 26 hours.", runbook: "docs/runbook.md#statehousethreadexpiryoverdue"}
  - name: expiry has never succeeded in one cluster, and did before a restart in another
    interval: 1h
    input_series:
      - {series: 'statehouse_build_info{job="a",instance="n1"}', values: '1x30'}
      - {series: 'statehouse_build_info{job="b",instance="n1"}', values: '1x30'}
      - {series: 'statehouse_last_thread_expiry_timestamp_seconds{job="b",instance="n1",thread_namespace="x"}', values: '_ 3600 stale'}
    alert_rule_test:
      - {eval_time: 25h, alertname: StatehouseThreadExpiryMissing, exp_alerts: []}
      - eval_time: 29h
        alertname: StatehouseThreadExpiryMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "No expiry of idle threads is known to have succeeded in a.", runbook: "docs/runbook.md#statehousethreadexpirymissing"}
