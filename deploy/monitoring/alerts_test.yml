# Tests of the alert rules: promtool test rules alerts_test.yml
rule_files: [alerts.yml, expiry_alerts.yml]
evaluation_interval: 15s
tests:
  - name: a node finds a corrupt table, and restarts
    interval: 1m
    input_series:
      - {series: 'statehouse_corrupt_files{job="a",instance="n1"}', values: '0x90'}
      - {series: 'statehouse_corrupt_files{job="a",instance="n2"}', values: '0x5 1x2 0x82'}
    alert_rule_test:
      - {eval_time: 4m, alertname: StatehouseDataCorrupt, exp_alerts: []}
      - eval_time: 30m
        alertname: StatehouseDataCorrupt
        exp_alerts:
          - exp_labels: {severity: critical, job: a, instance: n2}
            exp_annotations: {summary: "n2 has a corrupt database file: replace this member.", runbook: "docs/runbook.md#statehousedatacorrupt"}
      - {eval_time: 80m, alertname: StatehouseDataCorrupt, exp_alerts: []}
  - name: one of three nodes is lost
    interval: 15s
    input_series:
      - {series: 'statehouse_build_info{job="a",instance="n1"}', values: '1x60'}
      - {series: 'statehouse_has_leader{job="a",instance="n1"}', values: '1x60'}
      - {series: 'statehouse_voters{job="a",instance="n1"}', values: '3x60'}
      - {series: 'statehouse_voters_connected{job="a",instance="n1"}', values: '3x20 2x40'}
      - {series: 'statehouse_peer_connected{job="a",instance="n1",peer="n2"}', values: '1x60'}
      - {series: 'statehouse_peer_connected{job="a",instance="n1",peer="n3"}', values: '1x20 0x40'}
      - {series: 'statehouse_peer_behind_entries{job="a",instance="n1",peer="n2"}', values: '0x5 3x55'}
      - {series: 'statehouse_peer_lagging{job="a",instance="n1",peer="n2"}', values: '0x5 1x55'}
      - {series: 'statehouse_raft_stall_seconds{job="a",instance="n2"}', values: '0x5 10+15x55'}
    alert_rule_test:
      - {eval_time: 4m, alertname: StatehouseQuorumAtRisk, exp_alerts: []}
      - {eval_time: 4m, alertname: StatehouseMemberDown, exp_alerts: []}
      - {eval_time: 14m, alertname: StatehouseNoLeader, exp_alerts: []}
      - {eval_time: 14m, alertname: StatehouseDown, exp_alerts: []}
      - eval_time: 14m
        alertname: StatehouseQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "a will lose quorum if one more node fails.", runbook: "docs/runbook.md#statehousequorumatrisk"}
      - eval_time: 14m
        alertname: StatehouseMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, job: a, peer: n3}
            exp_annotations: {summary: "No other node can reach n3: restart or replace it.", runbook: "docs/runbook.md#statehousememberdown"}
      - eval_time: 14m
        alertname: StatehouseReplicationLag
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: n1, peer: n2}
            exp_annotations: {summary: "n2 is 3 log entries behind: check its log.", runbook: "docs/runbook.md#statehousereplicationlag"}
      - {eval_time: 1m, alertname: StatehouseNodeStalled, exp_alerts: []}
      - eval_time: 3m
        alertname: StatehouseNodeStalled
        exp_alerts:
          - exp_labels: {severity: critical, job: a, instance: n2}
            exp_annotations: {summary: "n2 has stopped making progress: its log says why.", runbook: "docs/runbook.md#statehousenodestalled"}
  - name: a node is down for ten minutes, and later loses its link to one peer
    interval: 1m
    input_series:
      - {series: 'statehouse_peer_connected{job="a",instance="n1",peer="n3"}', values: '1 0x9 1x29'}
      - {series: 'statehouse_peer_connected{job="a",instance="n2",peer="n3"}', values: '1 0x10 1x7 0x20'}
    alert_rule_test:
      - {eval_time: 9m, alertname: StatehouseLinkDown, exp_alerts: []}
      - {eval_time: 11m30s, alertname: StatehouseLinkDown, exp_alerts: []}
      - {eval_time: 30m, alertname: StatehouseMemberDown, exp_alerts: []}
      - eval_time: 30m
        alertname: StatehouseLinkDown
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: n2, peer: n3}
            exp_annotations: {summary: "n2 cannot reach n3, although another node can: check the network between them.", runbook: "docs/runbook.md#statehouselinkdown"}
  - name: in clusters of one and of two nodes, no member has failed
    interval: 15s
    input_series:
      - {series: 'statehouse_voters{job="one",instance="n1"}', values: '1x60'}
      - {series: 'statehouse_voters_connected{job="one",instance="n1"}', values: '1x60'}
      - {series: 'statehouse_voters{job="two",instance="n1"}', values: '2x60'}
      - {series: 'statehouse_voters_connected{job="two",instance="n1"}', values: '2x60'}
    alert_rule_test:
      - {eval_time: 14m, alertname: StatehouseQuorumAtRisk, exp_alerts: []}
  - name: one replacement is never finished, and another takes twenty minutes
    interval: 1m
    input_series:
      - {series: 'statehouse_voters{job="forgotten",instance="n1"}', values: '3x4 2x55'}
      - {series: 'statehouse_voters{job="finished",instance="n1"}', values: '3x4 2x19 3x35'}
      - {series: 'statehouse_voters{job="single",instance="n1"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 24m, alertname: StatehouseTwoVoters, exp_alerts: []}
      - {eval_time: 34m, alertname: StatehouseTwoVoters, exp_alerts: []}
      - eval_time: 36m
        alertname: StatehouseTwoVoters
        exp_alerts:
          - exp_labels: {severity: warning, job: forgotten}
            exp_annotations: {summary: "forgotten has only two voters, so writes stop if either does: add a third.", runbook: "docs/runbook.md#statehousetwovoters"}
  - name: one node gets a wrong certificate, and another is scraped during its renewal
    interval: 1m
    input_series:
      - {series: 'statehouse_certificate_refused{job="a",instance="n1"}', values: '0 1x10'}
      - {series: 'statehouse_certificate_refused{job="a",instance="n2"}', values: '0 1 0x9'}
    alert_rule_test:
      - {eval_time: 1m45s, alertname: StatehouseCertificateRefused, exp_alerts: []}
      - eval_time: 7m
        alertname: StatehouseCertificateRefused
        exp_alerts:
          - exp_labels: {severity: critical, job: a, instance: n1}
            exp_annotations: {summary: "n1 refuses its certificate files, and could not start again: statehousectl cluster status shows why.", runbook: "docs/runbook.md#statehousecertificaterefused"}
  - name: one node's directory stays unwritable, and another's is repaired at once
    interval: 15s
    input_series:
      - {series: 'statehouse_directory_unwritable{job="a",instance="n1"}', values: '0 1x20'}
      - {series: 'statehouse_directory_unwritable{job="a",instance="n2"}', values: '0 1 1 0x18'}
    alert_rule_test:
      - eval_time: 2m
        alertname: StatehouseDirectoryUnwritable
        exp_alerts:
          - exp_labels: {severity: critical, job: a, instance: n1}
            exp_annotations: {summary: "n1 cannot write to its data directory, and may stop at any time: statehousectl cluster status shows the cure.", runbook: "docs/runbook.md#statehousedirectoryunwritable"}
  - name: one node stays at its connection limit, and another touches it
    interval: 15s
    input_series:
      - {series: 'statehouse_near_connection_limit{job="a",instance="n1"}', values: '0 1x20'}
      - {series: 'statehouse_near_connection_limit{job="a",instance="n2"}', values: '0 1 1 0x18'}
    alert_rule_test:
      - {eval_time: 30s, alertname: StatehouseConnectionLimit, exp_alerts: []}
      - eval_time: 2m
        alertname: StatehouseConnectionLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: n1}
            exp_annotations: {summary: "n1 is at or near its connection limit: its log names the host that holds the most.", runbook: "docs/runbook.md#statehouseconnectionlimit"}
  - name: no quorum confirms a node's history
    interval: 15s
    input_series:
      - {series: 'statehouse_history_confirmed_age_seconds{job="a",instance="n1"}', values: '5x20 5+15x80'}
      - {series: 'statehouse_history_confirmed_age_seconds{job="a",instance="n2"}', values: '5x100'}
    alert_rule_test:
      - {eval_time: 14m, alertname: StatehouseHistoryNotConfirmed, exp_alerts: []}
      - eval_time: 24m
        alertname: StatehouseHistoryNotConfirmed
        exp_alerts:
          - exp_labels: {severity: critical, job: a, instance: n1}
            exp_annotations: {summary: "No quorum has confirmed the history of n1 for ten minutes: run statehousectl verify.", runbook: "docs/runbook.md#statehousehistorynotconfirmed"}
  - name: retention is behind in one cluster, keeps up in another, and has no rules in a third
    interval: 1m
    input_series:
      - {series: 'statehouse_retention_pass_age_seconds{job="a",instance="n1"}', values: '172000+60x120'}
      - {series: 'statehouse_retention_pass_age_seconds{job="b",instance="n1"}', values: '86400+60x120'}
      - {series: 'statehouse_is_leader{job="c",instance="n1"}', values: '1x120'}
    alert_rule_test:
      - {eval_time: 60m, alertname: StatehouseRetentionBehind, exp_alerts: []}
      - eval_time: 90m
        alertname: StatehouseRetentionBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "Retention in a has not finished a pass for two days: history is kept longer than its rules say.", runbook: "docs/runbook.md#statehouseretentionbehind"}
  - name: history stays for too long
    interval: 1m
    input_series:
      - {series: 'statehouse_blocking_cursors{job="a",instance="n1"}', values: '2x120'}
      - {series: 'statehouse_blocking_cursors{job="b",instance="n1"}', values: '0x120'}
      - {series: 'statehouse_purge_overdue_seconds{job="a",instance="n1"}', values: '60+60x120'}
      # A node that was off purges soon after its start.
      - {series: 'statehouse_purge_overdue_seconds{job="a",instance="n2"}', values: '86400+60x20 0x100'}
    alert_rule_test:
      - eval_time: 90m
        alertname: StatehouseCursorBlocksRetention
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "A cursor in a keeps history for longer than its retention rule says: see statehousectl cursor list.", runbook: "docs/runbook.md#statehousecursorblocksretention"}
      - eval_time: 90m
        alertname: StatehousePurgeOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: n1}
            exp_annotations: {summary: "Trimmed history is still in the files of n1 after its deadline: its log says why.", runbook: "docs/runbook.md#statehousepurgeoverdue"}
  - name: no leader
    interval: 15s
    input_series:
      - {series: 'statehouse_has_leader{job="a",instance="n1"}', values: '1x4 0x20'}
      - {series: 'statehouse_has_leader{job="a",instance="n2"}', values: '1x4 0x20'}
    alert_rule_test:
      - {eval_time: 1m, alertname: StatehouseNoLeader, exp_alerts: []}
      - eval_time: 3m
        alertname: StatehouseNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: a}
            exp_annotations: {summary: "a has no leader and cannot accept writes. Start the members that are down, and restart those that hang.", runbook: "docs/runbook.md#statehousenoleader"}
  - name: a disk is full, all nodes are down, commits are rejected
    interval: 15s
    input_series:
      - {series: 'statehouse_disk_free_bytes{job="a",instance="n1"}', values: '2e9x10 1e8x30'}
      - {series: 'statehouse_disk_reserve_bytes{job="a",instance="n1"}', values: '5e8x40'}
      - {series: 'statehouse_build_info{job="a",instance="n1"}', values: '1x4 stale'}
      - {series: 'statehouse_commits_total{job="a",instance="n1",outcome="storage_full"}', values: '0+5x40'}
      - {series: 'statehouse_commits_total{job="a",instance="n1",outcome="conflict"}', values: '0+5x40'}
    alert_rule_test:
      - {eval_time: 2m, alertname: StatehouseDiskFull, exp_alerts: []}
      - eval_time: 9m
        alertname: StatehouseDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, job: a, instance: n1}
            exp_annotations: {summary: "The data disk of n1 is full: writes are rejected until space is freed.", runbook: "docs/runbook.md#statehousediskfull"}
      - eval_time: 9m
        alertname: StatehouseDown
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "No node can be scraped: all are down, or http_listen is not set.", runbook: "docs/runbook.md#statehousedown"}
      - eval_time: 9m
        alertname: StatehouseCommitsRejected
        exp_alerts:
          - exp_labels: {severity: warning, job: a, outcome: storage_full}
            exp_annotations: {summary: "a is rejecting commits: storage_full.", runbook: "docs/runbook.md#statehousecommitsrejected"}
  - name: a defect, and calls that fail while others succeed
    interval: 15s
    input_series:
      - {series: 'statehouse_requests_total{job="a",instance="n1",method="StateService/Get",code="OK"}', values: '0+90x60'}
      - {series: 'statehouse_requests_total{job="a",instance="n1",method="StateService/Get",code="UNAVAILABLE"}', values: '0x20 10+10x40'}
      - {series: 'statehouse_requests_total{job="a",instance="n1",method="StateService/Get",code="INTERNAL"}', values: '0x40 1x20'}
      - {series: 'statehouse_requests_total{job="b",instance="n1",method="StateService/Get",code="OK"}', values: '0+90x60'}
      - {series: 'statehouse_requests_total{job="b",instance="n1",method="StateService/Get",code="ABORTED"}', values: '0+90x60'}
    alert_rule_test:
      - {eval_time: 9m, alertname: StatehouseInternalErrors, exp_alerts: []}
      - {eval_time: 4m, alertname: StatehouseHighErrorRate, exp_alerts: []}
      - eval_time: 14m
        alertname: StatehouseInternalErrors
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: n1, method: StateService/Get}
            exp_annotations: {summary: "StateService/Get failed with an internal error on n1: see its logs, and report a bug.", runbook: "docs/runbook.md#statehouseinternalerrors"}
      - eval_time: 14m
        alertname: StatehouseHighErrorRate
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "a is failing more than 5% of requests: the dashboard shows the methods and status codes.", runbook: "docs/runbook.md#statehousehigherrorrate"}
  - name: all nodes of one cluster are gone
    interval: 15s
    input_series:
      - {series: 'up{job="a",instance="n1"}', values: '1x4 0x36'}
      - {series: 'up{job="b",instance="n1"}', values: '1x40'}
      - {series: 'up{job="others",instance="n1"}', values: '0x40'}
      - {series: 'statehouse_build_info{job="a",instance="n1"}', values: '1x4 stale'}
      - {series: 'statehouse_build_info{job="b",instance="n1"}', values: '1x40'}
    alert_rule_test:
      - eval_time: 9m
        alertname: StatehouseDown
        exp_alerts:
          - exp_labels: {severity: critical, job: a}
            exp_annotations: {summary: "No node of a can be scraped: all are down, or http_listen is not set.", runbook: "docs/runbook.md#statehousedown"}
  - name: a certificate ends two weeks and ten minutes after the beginning
    interval: 15s
    input_series:
      - {series: 'statehouse_certificate_expiry_timestamp_seconds{job="a",instance="n1"}', values: '1210200x60'}
      - {series: 'statehouse_certificate_expiry_timestamp_seconds{job="a",instance="n2"}', values: '31536000x60'}
    alert_rule_test:
      - {eval_time: 9m, alertname: StatehouseCertificateExpiring, exp_alerts: []}
      - eval_time: 11m
        alertname: StatehouseCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: a, instance: n1}
            exp_annotations: {summary: "The certificate of n1 expires within two weeks: run statehousectl cert renew.", runbook: "docs/runbook.md#statehousecertificateexpiring"}
  - name: a is backed up once and its node restarts, and b is backed up again
    interval: 5m
    input_series:
      - {series: 'statehouse_last_backup_timestamp_seconds{job="a",instance="n1"}', values: '0 300 0x30'}
      - {series: 'statehouse_last_backup_timestamp_seconds{job="b",instance="n1"}', values: '0 300x30'}
      - {series: 'statehouse_last_backup_timestamp_seconds{job="b",instance="n2"}', values: '0x11 3600x18'}
    alert_rule_test:
      - {eval_time: 75m, alertname: StatehouseBackupOverdue, exp_alerts: []}
      - eval_time: 90m
        alertname: StatehouseBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "a has had no backup for an hour.", runbook: "docs/runbook.md#statehousebackupoverdue"}
  - name: the erasure log of a stops, and that of b goes on through another node
    interval: 1m
    input_series:
      - {series: 'statehouse_last_erasure_export_timestamp_seconds{job="a",instance="n1"}', values: '0+60x10 600x30'}
      - {series: 'statehouse_last_erasure_export_timestamp_seconds{job="b",instance="n1"}', values: '0+60x10 0x30'}
      - {series: 'statehouse_last_erasure_export_timestamp_seconds{job="b",instance="n2"}', values: '0x10 660+60x30'}
    alert_rule_test:
      - {eval_time: 25m, alertname: StatehouseErasureLogStale, exp_alerts: []}
      - eval_time: 35m
        alertname: StatehouseErasureLogStale
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "The erasure log of a has not been updated for 15 minutes: a restore could bring erased data back.", runbook: "docs/runbook.md#statehouseerasurelogstale"}
  - name: the erasure log has never been written
    interval: 1m
    input_series:
      - {series: 'statehouse_last_erasure_export_timestamp_seconds{job="a",instance="n1"}', values: '0x30'}
    alert_rule_test:
      - eval_time: 25m
        alertname: StatehouseErasureLogStale
        exp_alerts:
          - exp_labels: {severity: warning, job: a}
            exp_annotations: {summary: "The erasure log of a has not been updated for 15 minutes: a restore could bring erased data back.", runbook: "docs/runbook.md#statehouseerasurelogstale"}
  - name: a gateway stops, and a console starts to fail
    interval: 1m
    input_series:
      - {series: 'up{job="web",instance="g"}', values: '1x5 0x20'}
      - {series: 'statehouse_http_info{job="web",instance="g"}', values: '1x5 stale'}
      - {series: 'up{job="other",instance="x"}', values: '0x25'}
      - {series: 'statehouse_http_requests_total{job="web",instance="c",status="401"}', values: '0+60x25'}
      - {series: 'statehouse_http_requests_total{job="web",instance="c",status="503"}', values: '0x10 60+60x14'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StatehouseHttpDown, exp_alerts: []}
      - eval_time: 20m
        alertname: StatehouseHttpDown
        exp_alerts:
          - exp_labels: {severity: warning, job: web, instance: g}
            exp_annotations: {summary: "The gateway or console at g cannot be scraped: see its logs.", runbook: "docs/runbook.md#statehousehttpdown"}
      - {eval_time: 10m, alertname: StatehouseHttpErrors, exp_alerts: []}
      - eval_time: 20m
        alertname: StatehouseHttpErrors
        exp_alerts:
          - exp_labels: {severity: warning, job: web, instance: c}
            exp_annotations: {summary: "The gateway or console at c is failing more than 5% of requests.", runbook: "docs/runbook.md#statehousehttperrors"}
