# Prometheus alert rules. Scrape each cluster as a job of its own, with "quorate" in its name.
# A job with another name is recognized for a day after its last successful scrape.
groups:
  - name: quorate
    rules:
      - alert: QuorateScrapeFailing
        expr: up{job=~".*quorate.*"} == 0 or (up == 0 and on (job) last_over_time(quorate_build_info[1d]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped. Check the process and its admin port."
      # Service discovery removes dead targets, and their `up` with them.
      - alert: QuorateClusterDown
        expr: group by (job) (up{job=~".*quorate.*"} or last_over_time(quorate_build_info[1d])) unless on (job) quorate_build_info
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} can be scraped."
      - alert: QuorateGroupsUnavailable
        expr: quorate_groups_unavailable > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups do not serve through {{ $labels.instance }}. Its /readyz has the reasons."
      - alert: QuorateMemoryFull
        expr: quorate_memory_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is full, so writes that add data get OOM. See quorate status for the remedy."
      - alert: QuorateInstanceFrozen
        expr: max by (job) (quorate_machine_instances_frozen) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A state machine of {{ $labels.job }} has frozen instances. MACHINE LIST shows their keys and reasons."
      - alert: QuorateThreadStuck
        expr: quorate_cpus_unresponsive > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A data thread of {{ $labels.instance }} does not respond. Restart the node."
      - alert: QuorateNodeDown
        expr: min by (job, node) (quorate_node_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node }} is down. Start it again, or replace it."
      - alert: QuorateLinkCut
        expr: max by (job) (quorate_links_cut) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Running nodes of {{ $labels.job }} cannot reach each other. quorate status names the links."
      - alert: QuorateClockWrong
        expr: abs(quorate_clock_offset_seconds) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The wall clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off the cluster time. Check NTP on its host."
      - alert: QuorateClocksDisagree
        expr: max by (job) (quorate_clock_disputed) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No majority of the nodes of {{ $labels.job }} agrees on the wall time. Check NTP on all hosts."
      - alert: QuorateCoreWithoutMajority
        expr: quorate_core_majority_heard == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches no majority of the consistent core, so no failover can complete."
      - alert: QuorateCoreStoreUnusable
        expr: quorate_core_part{part=~"suspended|joining"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write, or has lost, its core store."
      - alert: QuorateFrequentFailovers
        expr: max by (job) (sum by (job, instance) (increase(quorate_takeovers_total{reason!="leader_moved"}[10m]))) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Leaders keep failing over. See quorate events."
      - alert: QuorateReplicaPanicked
        expr: increase(quorate_replica_panics_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A bug has taken a replica out of service. See the node's log for replica_panicked."
      - alert: QuorateNoFailureTolerated
        expr: quorate_tolerated_failures == 0
        # Longer than a rolling restart of three nodes.
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster would not survive the failure of a node. See quorate status for the remedy."
      - alert: QuorateReplicaLagging
        expr: quorate_replica_lag_entries > 100000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} is falling behind {{ $labels.instance }}."
      - alert: QuorateSinkFailing
        expr: quorate_sink_stuck == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The sink of {{ $labels.instance }} is failing or paused. See SINK STATUS."
      - alert: QuorateSinkLagging
        expr: max_over_time(quorate_sink_lag_seconds[2m]) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The sink of {{ $labels.instance }} is more than 30 s behind. See SINK STATUS."
      - alert: QuorateSinkRowsSetAside
        expr: quorate_sink_set_aside_rows > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The sink of {{ $labels.instance }} has rows that are locked, forbidden or no longer fit their table. See SINK STATUS."
      - alert: QuorateDataLossAccepted
        expr: delta(quorate_loss_gen[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "An operator has accepted a loss of data."
      - alert: QuorateSlowWrites
        expr: histogram_quantile(0.99, rate(quorate_request_duration_seconds_bucket{kind="write"}[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of writes at {{ $labels.instance }} is above 10 ms. See SLOWLOG GET."
      - alert: QuorateHandshakesFailing
        expr: rate(quorate_handshake_failures_total{port="peer"}[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Handshakes with {{ $labels.instance }} fail. Its log has the cause."
      - alert: QuorateCertificateExpiring
        expr: quorate_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }}, or its CA, expires within 14 days. Renew it and send SIGHUP."
