# Tests of alerts.yaml: promtool test rules deploy/alerts-test.yaml
#
# Pods that are found by annotations share a job with all other pods, so no rule may depend on its name.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: only nodes of Quipu raise the alerts about processes
    interval: 1m
    input_series:
      # A node that ends after ten minutes, and another program that does the same.
      - series: up{job="kubernetes-pods", instance="node:7601"}
        values: "1x9 0x60"
      - series: quipu_node_ready{job="kubernetes-pods", instance="node:7601"}
        values: "1x9 stale"
      - series: up{job="kubernetes-pods", instance="other:80"}
        values: "1x9 0x60"
      # A node that restarts every ten minutes and has many open files, and another program.
      - series: up{job="kubernetes-pods", instance="restarts:7601"}
        values: "1x70"
      - series: quipu_node_ready{job="kubernetes-pods", instance="restarts:7601"}
        values: "1x70"
      - series: process_start_time_seconds{job="kubernetes-pods", instance="restarts:7601"}
        values: "1x9 2x9 3x9 4x9 5x9 6x9 7x9"
      - series: process_start_time_seconds{job="kubernetes-pods", instance="other:80"}
        values: "1x9 2x9 3x9 4x9 5x9 6x9 7x9"
      - series: process_open_fds{job="kubernetes-pods", instance="restarts:7601"}
        values: "900x70"
      - series: process_max_fds{job="kubernetes-pods", instance="restarts:7601"}
        values: "1000x70"
      - series: process_open_fds{job="kubernetes-pods", instance="other:80"}
        values: "900x70"
      - series: process_max_fds{job="kubernetes-pods", instance="other:80"}
        values: "1000x70"
    alert_rule_test:
      - eval_time: 9m
        alertname: QuipuNodeDown
        exp_alerts: []
      - eval_time: 1h
        alertname: QuipuNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: kubernetes-pods, instance: "node:7601"}
            exp_annotations:
              summary: Node node:7601 does not answer.
              runbook_url: runbooks/QuipuNodeDown.md
      - eval_time: 1h
        alertname: QuipuNodeRestarts
        exp_alerts:
          - exp_labels: {severity: critical, job: kubernetes-pods, instance: "restarts:7601"}
            exp_annotations:
              summary: Node restarts:7601 restarted 6 times within an hour.
              runbook_url: runbooks/QuipuNodeRestarts.md
      - eval_time: 1h
        alertname: QuipuOpenFilesNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, job: kubernetes-pods, instance: "restarts:7601"}
            exp_annotations:
              summary: Node restarts:7601 has almost reached its limit of open files.
              runbook_url: runbooks/QuipuOpenFilesNearLimit.md
  # A node that was restarted has no earlier sample of its counter.
  - name: counters that begin above zero count
    interval: 15s
    input_series:
      - series: 'quipu_link_records_missed_total{link="restarted"}'
        values: '_x8 28637x60'
      - series: 'quipu_link_records_missed_total{link="running"}'
        values: '0x8 28637x60'
      - series: 'quipu_link_records_missed_total{link="whole"}'
        values: '0x68'
    alert_rule_test:
      - eval_time: 4m
        alertname: QuipuLinkRecordsMissed
        exp_alerts:
          - exp_labels: {link: running, severity: warning}
            exp_annotations:
              summary: "Link running could not copy records, because the other cluster deleted them first."
              runbook_url: runbooks/QuipuLinkRecordsMissed.md
          - exp_labels: {link: restarted, severity: warning}
            exp_annotations:
              summary: "Link restarted could not copy records, because the other cluster deleted them first."
              runbook_url: runbooks/QuipuLinkRecordsMissed.md
  - name: certificates raise an alert before they expire
    interval: 1m
    input_series:
      # The last 14 days begin after half an hour. The second node has a new certificate by then.
      - series: quipu_tls_certificate_validity_seconds{instance="late:7601"}
        values: "1211400-60x60"
      - series: quipu_tls_certificate_validity_seconds{instance="renewed:7601"}
        values: "1211400-60x20 7776000-60x40"
      - series: quipu_tls_reload_failed{instance="late:7601"}
        values: "0x10 1x50"
      - series: quipu_tls_reload_failed{instance="renewed:7601"}
        values: "0x60"
    alert_rule_test:
      - eval_time: 30m
        alertname: QuipuCertificateExpires
        exp_alerts: []
      - eval_time: 50m
        alertname: QuipuCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: "late:7601"}
            exp_annotations:
              summary: The certificate of node late:7601 expires in 13d 23h 40m 0s.
              runbook_url: runbooks/QuipuCertificateExpires.md
      - eval_time: 12m
        alertname: QuipuTlsFilesInvalid
        exp_alerts: []
      - eval_time: 50m
        alertname: QuipuTlsFilesInvalid
        exp_alerts:
          - exp_labels: {severity: warning, instance: "late:7601"}
            exp_annotations:
              summary: Node late:7601 does not use the changed files in tls.dir.
              runbook_url: runbooks/QuipuTlsFilesInvalid.md
  - interval: 1m
    input_series:
      # The bucket refuses the first node from minute 10 on.
      - series: quipu_bucket_restore_age_seconds{instance="refused:7601"}
        values: "30x9 60+60x50"
      - series: quipu_bucket_restore_age_seconds{instance="good:7601"}
        values: "30x60"
      - series: quipu_bucket_requests_total{instance="refused:7601"}
        values: "0+10x60"
      - series: quipu_bucket_errors_total{instance="refused:7601"}
        values: "0x9 10+10x50"
    alert_rule_test:
      - eval_time: 16m
        alertname: QuipuBackupBehind
        exp_alerts: []
      - eval_time: 29m
        alertname: QuipuBackupBehind
        exp_alerts:
          - exp_labels: {severity: critical, instance: "refused:7601"}
            exp_annotations:
              summary: The bucket lacks the records that node refused:7601 has stored in the last 20m 0s.
              runbook_url: runbooks/QuipuBackupBehind.md
      - eval_time: 40m
        alertname: QuipuBucketErrors
        exp_alerts:
          - exp_labels: {severity: warning, instance: "refused:7601"}
            exp_annotations:
              summary: More than a tenth of the requests of node refused:7601 to the bucket fail.
              runbook_url: runbooks/QuipuBucketErrors.md
  - interval: 1m
    input_series:
      - series: quipu_task_failures{instance="a:7601", task="retention"}
        values: "0x4 3x30"
      - series: quipu_task_failures{instance="a:7601", task="scrub"}
        values: "0x4 1x4 0x25"
    alert_rule_test:
      - eval_time: 20m
        alertname: QuipuTaskFailing
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:7601", task: retention}
            exp_annotations:
              summary: The background task retention of node a:7601 keeps failing.
              runbook_url: runbooks/QuipuTaskFailing.md
  - name: a standby that is behind or has stopped raises one alert
    interval: 1m
    input_series:
      - series: quipu_standby_lag_seconds{cluster_name="dr", instance="dr-1:7601"}
        values: "0x9 90x9 0x20"
      - series: quipu_standby_stopped{cluster_name="dr", instance="dr-1:7601"}
        values: "0x29 1x9"
    alert_rule_test:
      - alertname: QuipuStandbyNotReady
        eval_time: 25m
      - alertname: QuipuStandbyNotReady
        eval_time: 15m
        exp_alerts: &standby
          - exp_labels:
              severity: critical
              cluster_name: dr
            exp_annotations:
              summary: The pair of cluster dr has no standby that could take over without a loss.
              runbook_url: runbooks/QuipuStandbyNotReady.md
      - alertname: QuipuStandbyNotReady
        eval_time: 35m
        exp_alerts: *standby
  - name: a standby that is not ready for another reason raises the same alert
    interval: 1m
    input_series:
      - series: quipu_standby_is_ready{cluster_name="dr", instance="dr-1:7601"}
        values: "1x9 0x9"
    alert_rule_test:
      - alertname: QuipuStandbyNotReady
        eval_time: 5m
      - alertname: QuipuStandbyNotReady
        eval_time: 15m
        exp_alerts: *standby
