# Alerts for Prometheus. runbooks/ has a page for each alert.
#
#   rule_files: [/etc/prometheus/quipu/alerts.yaml]
#   scrape_configs:
#     - job_name: quipu
#       static_configs:
#         - targets: ["node-1:7601", "node-2:7601", "node-3:7601"]
#
# The job can have any name, also that of all annotated pods in Kubernetes. With several clusters, each needs
# its own job, because some rules compare the nodes of a job.
groups:
  - name: quipu
    rules:
      - alert: QuipuNodeDown
        expr: >-
          up == 0 and present_over_time(quipu_node_ready[1d])
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} does not answer."
          runbook_url: runbooks/QuipuNodeDown.md
      - alert: QuipuNodeNotReady
        expr: >-
          quipu_node_ready == 0 and quipu_node_draining == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} runs but is not ready. Restart no other node."
          runbook_url: runbooks/QuipuNodeNotReady.md
      - alert: QuipuPartitionsOffline
        expr: >-
          max(quipu_cluster_partitions_offline) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions accept no records."
          runbook_url: runbooks/QuipuPartitionsOffline.md
      - alert: QuipuPartitionsUnderReplicated
        expr: >-
          max(quipu_cluster_partitions_under_replicated) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} partitions have a replica that is down, stopped or behind."
          runbook_url: runbooks/QuipuPartitionsUnderReplicated.md
      - alert: QuipuNodesUnreachable
        expr: >-
          quipu_cluster_nodes_alive < quipu_cluster_nodes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} reaches only {{ $value }} nodes."
          runbook_url: runbooks/QuipuNodesUnreachable.md
      - alert: QuipuMetadataBehind
        expr: >-
          max by (job) (quipu_cluster_metadata_index) - on (job) group_right ()
          quipu_cluster_metadata_index > 1000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} is {{ $value }} entries behind in the cluster metadata."
          runbook_url: runbooks/QuipuMetadataBehind.md
      - alert: QuipuDiskFillingUp
        expr: >-
          predict_linear(quipu_storage_disk_free_bytes[6h], 86400) <
          quipu_storage_disk_free_limit_bytes
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within a day."
          runbook_url: runbooks/QuipuDiskFillingUp.md
      - alert: QuipuDiskFull
        expr: >-
          quipu_storage_disk_free_bytes < quipu_storage_disk_free_limit_bytes
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full. The node rejects records."
          runbook_url: runbooks/QuipuDiskFull.md
      - alert: QuipuStorageFailed
        expr: >-
          quipu_storage_failed == 1
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "A write or sync failed on {{ $labels.instance }}."
          runbook_url: runbooks/QuipuStorageFailed.md
      - alert: QuipuDiskHangs
        expr: >-
          quipu_storage_disk_wait_seconds > 5
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} has not answered for {{ $value }} s."
          runbook_url: runbooks/QuipuDiskHangs.md
      - alert: QuipuDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, le)
          (rate(quipu_storage_fsync_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Syncs on {{ $labels.instance }} are slow: the 99th percentile is {{ $value }} s."
          runbook_url: runbooks/QuipuDiskSlow.md
      - alert: QuipuElectionsFrequent
        expr: >-
          sum by (job) (increase(quipu_raft_elections_total[15m])) > 10 * sum by (job)
          (quipu_raft_leaders)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Partitions elect new leaders repeatedly."
          runbook_url: runbooks/QuipuElectionsFrequent.md
      - alert: QuipuInvalidMessages
        expr: >-
          increase(quipu_raft_invalid_messages_received_total[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} received invalid messages on its peer port."
          runbook_url: runbooks/QuipuInvalidMessages.md
      - alert: QuipuRequestsFailing
        expr: >-
          sum by (method)
          (rate(quipu_rpc_requests_total{code=~"INTERNAL|UNKNOWN|DATA_LOSS"}[5m])) > 0.01 * sum
          by (method) (rate(quipu_rpc_requests_total[5m]))
          or sum by (reason) (rate(quipu_rpc_errors_total{reason=~"INTERNAL|DATA_LOSS"}[5m])) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Requests fail in the server: {{ $labels.method }}{{ $labels.reason }}."
          runbook_url: runbooks/QuipuRequestsFailing.md
      - alert: QuipuProduceSlow
        expr: >-
          histogram_quantile(0.99, sum by (le)
          (rate(quipu_rpc_request_duration_seconds_bucket{method=~"(LogService|Kafka)/Produce.*"}[5m])))
          > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Producers wait long for acknowledgements: the 99th percentile is {{ $value }} s."
          runbook_url: runbooks/QuipuProduceSlow.md
      - alert: QuipuRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (method, le)
          (rate(quipu_rpc_request_duration_seconds_bucket{method!~"LogService/(Produce.*|Fetch)|QueueService/Receive|GroupPeerService/FindRecords|Kafka/(Produce|Fetch|JoinGroup|SyncGroup)"}[5m])))
          > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.method }} is slow: the 99th percentile is {{ $value }} s."
          runbook_url: runbooks/QuipuRequestsSlow.md
      - alert: QuipuAppendBufferFull
        expr: >-
          quipu_append_buffer_used_bytes > 0.9 * quipu_append_buffer_limit_bytes
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The append buffer of {{ $labels.instance }} is almost full."
          runbook_url: runbooks/QuipuAppendBufferFull.md
      - alert: QuipuConnectionsRefused
        expr: >-
          sum by (instance, limit) (increase(quipu_rpc_connections_refused_total[10m])) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} rejected connections, limit {{ $labels.limit }}."
          runbook_url: runbooks/QuipuConnectionsRefused.md
      - alert: QuipuOpenFilesNearLimit
        expr: >-
          process_open_fds > 0.8 * process_max_fds and quipu_node_ready
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} has almost reached its limit of open files."
          runbook_url: runbooks/QuipuOpenFilesNearLimit.md
      - alert: QuipuNodeRestarts
        expr: >-
          changes(process_start_time_seconds[1h]) > 3 and present_over_time(quipu_node_ready[1h])
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} restarted {{ $value }} times within an hour."
          runbook_url: runbooks/QuipuNodeRestarts.md
      - alert: QuipuGroupLag
        expr: >-
          max by (group) (quipu_group_lag_seconds) > 600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value }} s behind."
          runbook_url: runbooks/QuipuGroupLag.md
      - alert: QuipuMemberStalled
        expr: >-
          max by (group, client, address) (quipu_group_member_stalled_seconds) > 300
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Member {{ $labels.client }} of group {{ $labels.group }} at {{ $labels.address }} has committed nothing for {{ $value | humanizeDuration }}, although there are records."
          runbook_url: runbooks/QuipuMemberStalled.md
      - alert: QuipuTransactionOpen
        expr: >-
          quipu_transaction_open_seconds > 300
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Readers on {{ $labels.instance }} have waited for a transaction for {{ $value | humanizeDuration }}."
          runbook_url: runbooks/QuipuTransactionOpen.md
      - alert: QuipuGroupRecordsMissed
        expr: >-
          increase(quipu_group_records_missed_total[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Retention deleted records on {{ $labels.instance }} before a consumer group read them."
          runbook_url: runbooks/QuipuGroupRecordsMissed.md
      - alert: QuipuDeadLetters
        expr: >-
          sum by (group) (quipu_queue_dead_letters) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.group }} has {{ $value }} records that no worker could process."
          runbook_url: runbooks/QuipuDeadLetters.md
      - alert: QuipuQueueOverdue
        expr: >-
          sum by (group) (quipu_queue_overdue_partitions) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.group }} holds unfinished records past the age limit of their topic."
          runbook_url: runbooks/QuipuQueueOverdue.md
      - alert: QuipuQueueFull
        expr: >-
          sum by (group) (quipu_queue_full_partitions) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Queue {{ $labels.group }} delivers no new records in {{ $value }} partitions: too many are unfinished."
          runbook_url: runbooks/QuipuQueueFull.md
      - alert: QuipuCircuitBreakerOpen
        expr: >-
          sum by (group) (quipu_queue_open_breakers) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The service behind queue {{ $labels.group }} fails, so its records wait."
          runbook_url: runbooks/QuipuCircuitBreakerOpen.md
      - alert: QuipuQueueFailing
        expr: >-
          sum by (group) (quipu_queue_retrying) > 100
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} records of queue {{ $labels.group }} have failed and wait for another delivery."
          runbook_url: runbooks/QuipuQueueFailing.md
      - alert: QuipuPartitionsNotCompacted
        expr: >-
          quipu_partitions_not_compacted > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot compact {{ $value }} partitions. The cause is: {{ $labels.cause }}."
          runbook_url: runbooks/QuipuPartitionsNotCompacted.md
      - alert: QuipuGroupMembersExpired
        expr: >-
          increase(quipu_group_members_expired_total[30m]) > 5
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Members of consumer groups on {{ $labels.instance }} time out repeatedly."
          runbook_url: runbooks/QuipuGroupMembersExpired.md
      # A silent peer counts as lag, so the alert also fires if only one of the clusters is monitored.
      - alert: QuipuStandbyNotReady
        expr: >-
          max by (cluster_name) (quipu_standby_lag_seconds) > 60 or max by (cluster_name) (quipu_standby_stopped) > 0
          or min by (cluster_name) (quipu_standby_is_ready) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The pair of cluster {{ $labels.cluster_name }} has no standby that could take over without a loss."
          runbook_url: runbooks/QuipuStandbyNotReady.md
      - alert: QuipuRecordsSetAside
        expr: >-
          max by (cluster_name) (quipu_standby_diverged_topics) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Cluster {{ $labels.cluster_name }} has records that never reached the primary."
          runbook_url: runbooks/QuipuRecordsSetAside.md
      - alert: QuipuLinkStalled
        expr: >-
          sum by (link) (quipu_link_partitions{state="stalled"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Link {{ $labels.link }} copies nothing in {{ $value }} partitions: the other cluster does not answer."
          runbook_url: runbooks/QuipuLinkStalled.md
      - alert: QuipuLinkBroken
        expr: >-
          sum by (link, state)
          (quipu_link_partitions{state=~"target_full|incompatible|damaged|diverged"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Link {{ $labels.link }} has {{ $value }} partitions in the state {{ $labels.state }}."
          runbook_url: runbooks/QuipuLinkBroken.md
      - alert: QuipuLinkBehind
        expr: >-
          max by (link) (quipu_link_lag_seconds) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Link {{ $labels.link }} is {{ $value }} s behind the other cluster."
          runbook_url: runbooks/QuipuLinkBehind.md
      # A counter that begins above zero has counted before its first sample.
      - alert: QuipuLinkRecordsMissed
        expr: >-
          sum by (link) (increase(quipu_link_records_missed_total[10m])) > 0 or sum by (link)
          (quipu_link_records_missed_total unless quipu_link_records_missed_total offset 10m) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Link {{ $labels.link }} could not copy records, because the other cluster deleted them first."
          runbook_url: runbooks/QuipuLinkRecordsMissed.md
      - alert: QuipuLinkTopicsNotMirrored
        expr: >-
          max by (link) (quipu_link_topics_not_mirrored) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Link {{ $labels.link }} does not mirror {{ $value }} topics: this cluster has others of that name."
          runbook_url: runbooks/QuipuLinkTopicsNotMirrored.md
      - alert: QuipuCertificateExpires
        expr: >-
          quipu_tls_certificate_validity_seconds < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The certificate of node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: runbooks/QuipuCertificateExpires.md
      - alert: QuipuTlsFilesInvalid
        expr: >-
          quipu_tls_reload_failed == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} does not use the changed files in tls.dir."
          runbook_url: runbooks/QuipuTlsFilesInvalid.md
      - alert: QuipuIssuerUnreachable
        expr: >-
          quipu_oidc_fetch_failed == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} cannot fetch the keys of the OpenID Connect issuer."
          runbook_url: runbooks/QuipuIssuerUnreachable.md
      - alert: QuipuBackupBehind
        expr: >-
          quipu_bucket_restore_age_seconds > 300
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The bucket lacks the records that node {{ $labels.instance }} has stored in the last {{ $value | humanizeDuration }}."
          runbook_url: runbooks/QuipuBackupBehind.md
      - alert: QuipuBucketErrors
        expr: >-
          rate(quipu_bucket_errors_total[5m]) > 0.1 * rate(quipu_bucket_requests_total[5m])
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "More than a tenth of the requests of node {{ $labels.instance }} to the bucket fail."
          runbook_url: runbooks/QuipuBucketErrors.md
      - alert: QuipuTaskFailing
        expr: >-
          quipu_task_failures > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The background task {{ $labels.task }} of node {{ $labels.instance }} keeps failing."
          runbook_url: runbooks/QuipuTaskFailing.md
