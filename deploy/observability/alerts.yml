# Prometheus rules for Warren. docs/operate/runbook.md has an entry for each alert.
#
# A cluster is identified by the labels `namespace` (optional) and `job`.
# `and on (job, instance) warren_ready` excludes RabbitMQ nodes, which have the same `rabbitmq_*` metrics.
groups:
  - name: warren-cluster
    rules:
      # This does not use `up`, because deleted pods have no `up` series.
      # A retired colour of a blue/green pair is not reported while the other colour has clients.
      - alert: WarrenClusterDown
        expr: |
          max by (namespace, job) (max_over_time(warren_ready[1d])) == 1
          unless max by (namespace, job) (warren_ready) == 1
          unless max by (namespace, job) (
            label_replace(rabbitmq_connections{job=~".+-green"}, "job", "$1", "job", "(.+)-green")) > 0
          unless max by (namespace, job) (
            label_replace(rabbitmq_connections{job!~".+-green"}, "job", "$1-green", "job", "(.+)")) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} has no ready node."
          runbook: docs/operate/runbook.md#warrenclusterdown
      # This uses `min`, because a partitioned node has its own alert. Nodes before 0.4.0 report only
      # the shards that they lead.
      - alert: WarrenNoMajority
        expr: |
          (min by (namespace, job) (warren_health_shards{state="unavailable"})
            or max by (namespace, job) (warren_shards) - sum by (namespace, job) (warren_shards_led)) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards of cluster {{ $labels.job }} are unavailable, so their publishers wait."
          runbook: docs/operate/runbook.md#warrennomajority
      # This covers the outages that only some nodes see, and every critical finding that has no
      # alert of its own.
      - alert: WarrenQueuesUnavailable
        expr: |
          max by (namespace, job, kind) (
            warren_health_findings{impact="unavailable", kind!~"memory-alarm|node-partitioned|queue-full",
              kind!~"connections-failing|certificate-expired|retained-store-full"}
            unless on (job, instance) warren_definitions_stale == 1) > 0
          unless on (namespace, job) min by (namespace, job) (warren_health_shards{state="unavailable"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Some clients of cluster {{ $labels.job }} wait or are refused: {{ $labels.kind }}."
          runbook: docs/operate/runbook.md#warrenqueuesunavailable
      # The range keeps the alert active between two failures.
      - alert: WarrenNodeUnsteady
        expr: max by (namespace, job, member) (max_over_time(warren_health_node_unsteady[10m])) == 1
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member }} of cluster {{ $labels.job }} keeps crashing or falling silent."
          runbook: docs/operate/runbook.md#warrennodeunsteady
      - alert: WarrenClusterLinkBroken
        expr: |
          max by (namespace, job) (
            max_over_time(warren_health_findings{kind=~"nodes-disconnected|link-flapping"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A link between two nodes of cluster {{ $labels.job }} is broken, or keeps breaking."
          runbook: docs/operate/runbook.md#warrenclusterlinkbroken
      - alert: WarrenNodeDown
        expr: max by (namespace, job) (rabbitmq_unreachable_cluster_peers_count and on (job, instance) warren_ready) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} has {{ $value }} unreachable nodes."
          runbook: docs/operate/runbook.md#warrennodedown
      - alert: WarrenNodePartitioned
        expr: warren_definitions_stale == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot reach a majority, and blocks its publishers."
          runbook: docs/operate/runbook.md#warrennodepartitioned
      - alert: WarrenNodeNotReady
        expr: warren_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is running but not ready."
          runbook: docs/operate/runbook.md#warrennodenotready
      - alert: WarrenWrongClusterSecret
        expr: warren_cluster_formation_waiting{reason="wrong_secret"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot join, because its cluster secret differs from that of a peer."
          runbook: docs/operate/runbook.md#warrenwrongclustersecret
      - alert: WarrenNodeCannotJoin
        expr: warren_cluster_formation_waiting{reason!="wrong_secret"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is not a member of a cluster: {{ $labels.reason }}."
          runbook: docs/operate/runbook.md#warrennodecannotjoin
      - alert: WarrenReplicasUnsettled
        expr: sum by (namespace, job) (warren_shards_led_unsettled) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards of cluster {{ $labels.job }} have missing, lagging or surplus replicas."
          runbook: docs/operate/runbook.md#warrenreplicasunsettled
      - alert: WarrenClockSkew
        expr: warren_clock_off_milliseconds != 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ or $labels.pod $labels.instance }} is wrong, so the node leads no shards."
          runbook: docs/operate/runbook.md#warrenclockskew

  - name: warren-resources
    rules:
      - alert: WarrenMemoryAlarm
        expr: rabbitmq_alarms_memory_used_watermark == 1 and on (job, instance) warren_ready
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is short of memory, and blocks its publishers."
          runbook: docs/operate/runbook.md#warrenmemoryalarm
      - alert: WarrenDiskFull
        expr: warren_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }} is full."
          runbook: docs/operate/runbook.md#warrendiskfull
      - alert: WarrenDiskFillingUp
        expr: predict_linear(warren_disk_room_bytes[1h], 4 * 3600) < 0 and warren_disk_full == 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }} will be full within four hours."
          runbook: docs/operate/runbook.md#warrendiskfillingup
      - alert: WarrenDiskSlow
        expr: warren_disk_slow == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }} is much slower than those of the other nodes."
          runbook: docs/operate/runbook.md#warrendiskslow
      # This counter appears at the first refusal, which `increase` would miss.
      - alert: WarrenConnectionsRefused
        expr: |
          increase(warren_connections_refused_total[10m]) > 0
          or (warren_connections_refused_total unless last_over_time(warren_connections_refused_total[1h] offset 10m))
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} refused connections, because its {{ $labels.protocol }} port is full."
          runbook: docs/operate/runbook.md#warrenconnectionsrefused
      - alert: WarrenClientsLockedOut
        expr: |
          max by (namespace, job, kind) (warren_health_findings{
            kind=~"connections-failing|certificate-expired|retained-store-full"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} cannot serve some clients: {{ $labels.kind }}."
          runbook: docs/operate/runbook.md#warrenclientslockedout
      - alert: WarrenClientsRefused
        expr: |
          max by (namespace, job, kind) (warren_health_findings{
            kind=~"connections-refused|publishes-refused|import-unfinished|subscriptions-suspended"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} keeps refusing clients: {{ $labels.kind }}."
          runbook: docs/operate/runbook.md#warrenclientsrefused
      - alert: WarrenLimitNear
        expr: |
          max by (namespace, job) (sum by (namespace, job, instance) (
            warren_health_findings{kind=~"limit-near|limit-reached"})) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} limits of cluster {{ $labels.job }} are at least 90 % used."
          runbook: docs/operate/runbook.md#warrenlimitnear
      - alert: WarrenCertificateExpiring
        expr: warren_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.protocol }} certificate of {{ or $labels.pod $labels.instance }} has expired, or expires within 14 days."
          runbook: docs/operate/runbook.md#warrencertificateexpiring

  - name: warren-data
    rules:
      - alert: WarrenMessagesLost
        expr: |
          sum by (namespace, job, reason) (increase(warren_messages_discarded_total{
            reason=~"publish_failed|copy_failed|corrupt"}[15m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "Cluster {{ $labels.job }} lost messages: {{ $labels.reason }}."
          runbook: docs/operate/runbook.md#warrenmessageslost
      # These reasons usually mean a mistake in the topology. The others, such as `expired`, are usually intended.
      # So are MQTT and STOMP topics without subscribers.
      - alert: WarrenMessagesDiscarded
        expr: |
          sum by (namespace, job, reason) (increase(warren_messages_discarded_total{
            reason=~"delivery_limit|dead_letter_unroutable|dead_letter_cycle"}[15m])) > 0
          or sum by (namespace, job, reason) (increase(warren_messages_discarded_total{reason="unroutable"}[15m])) > 0
          and on (namespace, job)
          increase(rabbitmq_global_messages_unroutable_dropped_total{protocol="amqp091"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} discarded messages: {{ $labels.reason }}."
          runbook: docs/operate/runbook.md#warrenmessagesdiscarded
      - alert: WarrenCorruptMessages
        expr: increase(warren_messages_damaged_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} found corrupt messages on its disk."
          runbook: docs/operate/runbook.md#warrencorruptmessages
      - alert: WarrenBackupStorageDown
        expr: warren_backup_storage_up == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot use the backup storage."
          runbook: docs/operate/runbook.md#warrenbackupstoragedown
      - alert: WarrenBackupFailed
        expr: increase(warren_backup_failed_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A backup failed on {{ or $labels.pod $labels.instance }}."
          runbook: docs/operate/runbook.md#warrenbackupfailed
      # This uses `max`, because only one node creates the daily backup.
      - alert: WarrenBackupOverdue
        expr: time() - max by (namespace, job) (warren_backup_last_success_timestamp_seconds) > 2 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The newest backup of cluster {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          runbook: docs/operate/runbook.md#warrenbackupoverdue
      # The metric exists only if the daily backup contains messages.
      - alert: WarrenMessageBackupOverdue
        expr: time() - max by (namespace, job) (warren_backup_messages_last_success_timestamp_seconds) > 2 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The newest message backup of cluster {{ $labels.job }} is {{ $value | humanizeDuration }} old."
          runbook: docs/operate/runbook.md#warrenmessagebackupoverdue
      - alert: WarrenAuditRecordsDropped
        expr: increase(warren_audit_records_dropped_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} dropped records of the audit trail {{ $labels.trail }}."
          runbook: docs/operate/runbook.md#warrenauditrecordsdropped
      - alert: WarrenAuthProviderDown
        expr: warren_auth_provider_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot use the authentication provider {{ $labels.provider }}."
          runbook: docs/operate/runbook.md#warrenauthproviderdown
      - alert: WarrenDefinitionsNotImported
        expr: warren_definitions_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot import the changed definitions files."
          runbook: docs/operate/runbook.md#warrendefinitionsnotimported
      - alert: WarrenPatternsDisabled
        expr: max by (namespace, job) (warren_disabled_patterns) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} policies or permissions of cluster {{ $labels.job }} match nothing."
          runbook: docs/operate/runbook.md#warrenpatternsdisabled
      # The other kinds of findings have their own alerts, or are too common for one.
      - alert: WarrenMessageFlowImpaired
        expr: |
          max by (namespace, job, kind) (warren_health_findings{
            kind=~"queue-full|consumer-stuck|requeue-loop|group-blocked|pause-forgotten"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Cluster {{ $labels.job }} has {{ $value }} problems of the kind {{ $labels.kind }}."
          runbook: docs/operate/runbook.md#warrenmessageflowimpaired
      # The sum keeps the alert active while a link moves between nodes and states.
      - alert: WarrenLinkDown
        expr: sum by (namespace, job, kind) (warren_forwarding_links{state=~"failed|blocked"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} links of the kind {{ $labels.kind }} have failed or are blocked."
          runbook: docs/operate/runbook.md#warrenlinkdown

  # These rules compare each queue with its own history. They need the scrape of /metrics/detailed.
  # The recorded series have no node labels, so a queue keeps its history when its leader changes.
  - name: warren-queues
    interval: 2m
    rules:
      - record: warren:queue_messages_ready
        expr: |
          max by (namespace, job, vhost, queue) (
            rabbitmq_detailed_queue_messages_ready and on (job, instance) warren_ready)
      - record: warren:queue_consumers
        expr: |
          max by (namespace, job, vhost, queue) (
            rabbitmq_detailed_queue_consumers and on (job, instance) warren_ready)
      - record: warren:queue_published:rate30m
        expr: |
          sum by (namespace, job, vhost, queue) (
            rate(rabbitmq_detailed_queue_exchange_messages_published_total[30m]) and on (job, instance) warren_ready)
      # The offset keeps a growing backlog from raising its own threshold.
      - alert: WarrenQueueBacklogUnusual
        expr: |
          warren:queue_messages_ready > 1000
          and warren:queue_messages_ready > 2 * quantile_over_time(0.99, warren:queue_messages_ready[7d] offset 6h)
          and warren:queue_messages_ready offset 1d
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} in vhost {{ $labels.vhost }} has {{ $value }} ready messages, more than twice its usual peak."
          runbook: docs/operate/runbook.md#warrenqueuebacklogunusual
      - alert: WarrenQueueConsumersGone
        expr: |
          warren:queue_messages_ready{queue!~"mqtt-subscription-.*"} > 0
          and warren:queue_consumers == 0
          and quantile_over_time(0.05, warren:queue_consumers[1d] offset 6h) >= 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} in vhost {{ $labels.vhost }} has messages, and has lost its consumers."
          runbook: docs/operate/runbook.md#warrenqueueconsumersgone
      # Both comparisons must agree, so that a quiet weekend is not an anomaly.
      - alert: WarrenQueueTrafficDropped
        expr: |
          warren:queue_published:rate30m < 0.2 * (warren:queue_published:rate30m offset 1d > 1)
          and warren:queue_published:rate30m < 0.2 * (warren:queue_published:rate30m offset 1w > 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} in vhost {{ $labels.vhost }} receives less than a fifth of its usual traffic."
          runbook: docs/operate/runbook.md#warrenqueuetrafficdropped
