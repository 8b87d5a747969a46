# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'quorate_node_up{job="q", instance="a", node="3"}', values: 1x5 0x60}
      - {series: 'quorate_links_cut{job="q", instance="a"}', values: 0x5 1x60}
      - {series: 'quorate_core_majority_heard{job="q", instance="a"}', values: 1x5 0x60}
      - {series: 'quorate_core_part{job="q", instance="a", part="suspended"}', values: 0x5 1x60}
      - {series: 'quorate_takeovers_total{job="q", instance="a", reason="leader_down"}', values: 0x5 0+1x60}
      - {series: 'quorate_takeovers_total{job="q", instance="a", reason="leader_moved"}', values: 0+9x65}
      - {series: 'quorate_replica_lag_entries{job="q", instance="a", peer="3"}', values: 10x5 200000x60}
      - {series: 'quorate_tolerated_failures{job="q", instance="a"}', values: 1x5 0x60}
      - {series: 'quorate_cpus_unresponsive{job="q", instance="a"}', values: 0x5 1x60}
      - {series: 'quorate_machine_instances_frozen{job="q", instance="a"}', values: 0x5 1x60}
      - {series: 'quorate_sink_stuck{job="q", instance="a"}', values: 0x5 1x60}
      - {series: 'quorate_sink_lag_seconds{job="q", instance="a"}', values: 0x5 90x60}
      - {series: 'quorate_sink_set_aside_rows{job="q", instance="a"}', values: 0x5 1x60}
      - {series: 'quorate_loss_gen{job="q", instance="a"}', values: 0x55 1x10}
      - {series: 'quorate_replica_panics_total{job="q", instance="a"}', values: 0x55 1x10}
      - {series: 'quorate_request_duration_seconds_bucket{job="q", instance="a", kind="write", le="0.001"}', values: 0+100x5 500x60}
      - {series: 'quorate_request_duration_seconds_bucket{job="q", instance="a", kind="write", le="0.1"}', values: 0+100x65}
      - {series: 'quorate_request_duration_seconds_bucket{job="q", instance="a", kind="write", le="+Inf"}', values: 0+100x65}
      - {series: 'quorate_handshake_failures_total{job="q", instance="a", port="peer"}', values: 0x5 0+1x60}
      - {series: 'quorate_tls_certificate_expiry_timestamp_seconds{job="q", instance="a"}', values: 1210200x65}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 5m, exp_samples: []}
      - {expr: 'count(ALERTS{alertstate="firing"})', eval_time: 60m, exp_samples: [{labels: "{}", value: 17}]}
  # A wrong clock fires for its node, whether it is ahead or behind. A dispute fires once for the cluster.
  - interval: 1m
    input_series:
      - {series: 'quorate_clock_offset_seconds{job="q", instance="a"}', values: 0.05x10 3600x10}
      - {series: 'quorate_clock_offset_seconds{job="q", instance="b"}', values: 0x10 -2x10}
      - {series: 'quorate_clock_disputed{job="q", instance="a"}', values: 0x10 1x10}
      - {series: 'quorate_clock_disputed{job="q", instance="b"}', values: 0x10 1x10}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 8m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="QuorateClockWrong", alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: "{}", value: 2}]}
      - {expr: 'count(ALERTS{alertname="QuorateClocksDisagree", alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: "{}", value: 1}]}
  # A cut link fires once for the cluster. The link to a dead node does not.
  - interval: 1m
    input_series:
      - {series: 'quorate_links_cut{job="q", instance="a"}', values: 0x10 1x10}
      - {series: 'quorate_links_cut{job="q", instance="b"}', values: 0x10 1x10}
      - {series: 'quorate_link_up{job="q", instance="a", peer="3"}', values: 1 0x20}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 8m, exp_samples: []}
      - {expr: 'count(ALERTS{alertname="QuorateLinkCut", alertstate="firing"})', eval_time: 15m, exp_samples: [{labels: "{}", value: 1}]}
