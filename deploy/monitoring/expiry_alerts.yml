# Load these rules beside alerts.yml when you turn on the job that expires idle threads.
# A job that cannot start or log in reports nothing, so only this file can say that one is expected.
groups:
  - name: statehouse-expiry
    rules:
      # With jobs in several namespaces, copy this rule for each, and select its thread_namespace.
      - alert: StatehouseThreadExpiryMissing
        expr: count by (job) (last_over_time(statehouse_build_info[2d])) unless on (job) last_over_time(statehouse_last_thread_expiry_timestamp_seconds[15d])
        for: 26h
        labels: {severity: warning}
        annotations: {summary: "No expiry of idle threads is known to have succeeded in {{ $labels.job }}.", runbook: "docs/runbook.md#statehousethreadexpirymissing"}
