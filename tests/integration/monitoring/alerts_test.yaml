# Input of `promtool test rules`. Each case lists every alert that fires after 20 minutes.
rule_files: [../../../deploy/helm/akv/files/alerts.yaml]
tests:
  # Healthy, with a restart, a brief outage and occasional errors.
  - interval: 1m
    input_series:
      - series: 'up{job="akv", instance="a"}'
        values: 1x16 0 0 1 1
      - series: 'up{job="unrelated", instance="a"}'
        values: 0x20
      - series: 'xkv_gateway_status_timestamp_seconds{job="akv", instance="a"}'
        values: 0+60x20
      - series: 'xkv_gateway_start_time_seconds{job="akv", instance="a", process="control"}'
        values: 0x16 stale _ 1130 1130
      - series: 'xkv_gateway_dataplane_up{job="akv", instance="a"}'
        values: 1x18 0 0
      - series: 'xkv_gateway_plan_in_sync{job="akv", instance="a"}'
        values: 1x18 0 0
      - series: 'xkv_gateway_worker_stall_seconds{job="akv", instance="a"}'
        values: 0x20
      - series: 'xkv_gateway_storage_groups_active{job="akv", instance="a"}'
        values: 2x20
      - series: 'xkv_gateway_storage_group_active{job="akv", instance="a", group="A"}'
        values: 1x17 0x2
      - series: 'xkv_gateway_storage_group_timeouts_total{job="akv", instance="a", group="A"}'
        values: 0x17 3x2
      - series: 'xkv_gateway_storage_group_errors_total{job="akv", instance="a", group="A"}'
        values: 0x20
      - series: 'xkv_gateway_storage_group_reconnects_total{job="akv", instance="a", group="A"}'
        values: 1x20
      - series: 'xkv_gateway_misses_total{job="akv", instance="a", reason="not_found"}'
        values: 0+99x20
      - series: 'xkv_gateway_puts_total{job="akv", instance="a"}'
        values: 0+100x20
      - series: 'xkv_gateway_lost_puts_total{job="akv", instance="a", reason="timeout"}'
        values: 0+1x20
      - series: 'xkv_gateway_lost_puts_total{job="akv", instance="a", reason="rate_limited"}'
        values: 0+50x20
      - series: 'xkv_gateway_request_duration_seconds_bucket{job="akv", instance="a", operation="exists", le="0.05"}'
        values: 0+999x20
      - series: 'xkv_gateway_request_duration_seconds_bucket{job="akv", instance="a", operation="exists", le="0.1"}'
        values: 0+1000x20
      - series: 'xkv_gateway_request_duration_seconds_bucket{job="akv", instance="a", operation="exists", le="+Inf"}'
        values: 0+1000x20
      - series: 'xkv_gateway_cluster_answered{job="akv", instance="a"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_answered{job="akv", instance="b"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_slot_plan_info{job="akv", instance="a", fingerprint="1"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_slot_plan_info{job="akv", instance="b", fingerprint="1"}'
        values: 1x20
      - series: 'xkv_gateway_certificate_expiry_timestamp_seconds{job="akv", instance="a", certificate="leaf"}'
        values: 700000x20
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  # The control process is gone.
  - interval: 1m
    input_series:
      - series: 'up{job="akv", instance="a"}'
        values: 0x20
      - series: 'xkv_gateway_status_timestamp_seconds{job="node", instance="a"}'
        values: 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvTargetDown"}', value: 1}
          - {labels: '{alertname="AkvStatusStale"}', value: 1}

  # The control process crash-loops, is seldom scraped, and is down at the moment.
  - interval: 1m
    input_series:
      - series: 'up{job="akv", instance="a"}'
        values: 0 1 0x3 1 0x3 1 0x3 1 0x3
      - series: 'xkv_gateway_start_time_seconds{job="akv", instance="a", process="control"}'
        values: _ 50 stale _x3 350 stale _x3 650 stale _x3 950 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvGatewayRestarting"}', value: 1}

  # The dataplane crash-loops between scrapes.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_dataplane_up{job="akv", instance="a"}'
        values: 1x20
      - series: 'xkv_gateway_start_time_seconds{job="akv", instance="a", process="dataplane"}'
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvGatewayRestarting"}', value: 1}

  # A dead dataplane is not also a rejected plan.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_dataplane_up{job="akv", instance="a"}'
        values: 0x20
      - series: 'xkv_gateway_plan_in_sync{job="akv", instance="a"}'
        values: 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvDataplaneDown"}', value: 1}

  # Only a critical alarm of a server is an alert of its own.
  - interval: 1m
    input_series:
      - series: 'akv_alarm{job="akv", instance="a", name="gateway-down", severity="critical"}'
        values: 1x20
      - series: 'akv_alarm{job="akv", instance="a", name="card-slow", severity="warning"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvServerCritical"}', value: 1}

  # A peer has a wrong secret.
  - interval: 1m
    input_series:
      - series: 'akv_alarm{job="akv", instance="a", name="wrong-secret", severity="warning"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvPeerUnusable"}', value: 1}

  # A worker hangs.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_dataplane_up{job="akv", instance="a"}'
        values: 1x20
      - series: 'xkv_gateway_plan_in_sync{job="akv", instance="a"}'
        values: 0x20
      - series: 'xkv_gateway_worker_stall_seconds{job="akv", instance="a"}'
        values: 0+60x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvWorkerStalled"}', value: 1}
          - {labels: '{alertname="AkvPlanNotApplied"}', value: 1}

  # The only card is down, reported once for all gateways.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_storage_groups_active{job="akv", instance="a"}'
        values: 0x20
      - series: 'xkv_gateway_storage_group_active{job="akv", instance="a", group="A"}'
        values: 0x20
      - series: 'xkv_gateway_storage_group_active{job="akv", instance="b", group="A"}'
        values: 0x20
      - series: 'xdp_service_status{job="akv", instance="a", serial="A"}'
        values: 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvNoCards"}', value: 1}
          - {labels: '{alertname="AkvCardOutOfService"}', value: 1}
          - {labels: '{alertname="AkvCardServiceDown"}', value: 1}

  # A drive fails with changing errors.
  - interval: 1m
    input_series:
      - series: 'xdp_drive_failed{job="akv", instance="a", serial="A", error="writes fail"}'
        values: 1x18 stale
      - series: 'xdp_drive_failed{job="akv", instance="a", serial="A", error="reads fail"}'
        values: _x19 1 1
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="AkvDriveFailed"}', value: 1}

  # A card has dropped a drive.
  - interval: 1m
    input_series:
      - series: 'xdp_drive_unused{job="akv", instance="a", serial="A", drive="/dev/x"}'
        values: 1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="AkvDriveUnused"}', value: 1}

  # A server has started without a directory.
  - interval: 1m
    input_series:
      - series: 'akv_drive_state{job="akv", instance="a", drive="/mnt/x", state="unused"}'
        values: 1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="AkvDriveUnused"}', value: 1}

  # A card is overloaded.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_storage_group_timeouts_total{job="akv", instance="a", group="A"}'
        values: 0+1x20
      - series: 'xkv_gateway_storage_group_errors_total{job="akv", instance="a", group="A"}'
        values: 0x20
      - series: 'xkv_gateway_storage_group_reconnects_total{job="akv", instance="a", group="A"}'
        values: 0x20
      - series: 'xkv_gateway_puts_total{job="akv", instance="a"}'
        values: 0+100x20
      - series: 'xkv_gateway_lost_puts_total{job="akv", instance="a", reason="timeout"}'
        values: 0+3x20
      - series: 'xkv_gateway_lost_puts_total{job="akv", instance="a", reason="deadline"}'
        values: 0+3x20
      - series: 'xkv_gateway_request_duration_seconds_bucket{job="akv", instance="a", operation="exists", le="0.05"}'
        values: 0+95x20
      - series: 'xkv_gateway_request_duration_seconds_bucket{job="akv", instance="a", operation="exists", le="0.1"}'
        values: 0+100x20
      - series: 'xkv_gateway_request_duration_seconds_bucket{job="akv", instance="a", operation="exists", le="+Inf"}'
        values: 0+100x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvCardErrors"}', value: 1}
          - {labels: '{alertname="AkvWritesLost"}', value: 1}
          - {labels: '{alertname="AkvSlowLookups"}', value: 1}

  # Gateways take turns at saturating a card.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_storage_group_fault{job="akv", instance="a", group="A", fault="saturated"}'
        values: 1 1 1 stale
      - series: 'xkv_gateway_storage_group_fault{job="akv", instance="b", group="A", fault="saturated"}'
        values: _ _ _ 1 1 1 1 stale
    promql_expr_test:
      - expr: count by (alertname, group) (ALERTS{alertstate="firing", group="A"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="AkvCardSaturated", group="A"}', value: 1}
      - expr: ALERTS{group="A"}
        eval_time: 10m
        exp_samples: []

  # Lasting writes across a new gateway and a card's restart, a burst, a first fill, and a small
  # file on a large drive.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_storage_group_drive_written_bytes_total{instance="a", group="worn"}'
        values: 0+40x60
      - series: 'xkv_gateway_storage_group_used_bytes{instance="a", group="worn"}'
        values: 1200x60
      - series: 'xkv_gateway_storage_group_drive_size_bytes{instance="a", group="worn"}'
        values: 1200x60
      - series: 'xkv_gateway_storage_group_rated_dwpd{instance="a", group="worn"}'
        values: 3x60
      - series: 'xkv_gateway_storage_group_drive_written_bytes_total{instance="b", group="worn"}'
        values: _x60 2400+40x29 0+40x30
      - series: 'xkv_gateway_storage_group_used_bytes{instance="b", group="worn"}'
        values: _x60 1200x60
      - series: 'xkv_gateway_storage_group_drive_size_bytes{instance="b", group="worn"}'
        values: _x60 1200x60
      - series: 'xkv_gateway_storage_group_rated_dwpd{instance="b", group="worn"}'
        values: _x60 3x60
      - series: 'xkv_gateway_storage_group_drive_written_bytes_total{instance="a", group="burst"}'
        values: 0+500x20 10000x99
      - series: 'xkv_gateway_storage_group_used_bytes{instance="a", group="burst"}'
        values: 1200x120
      - series: 'xkv_gateway_storage_group_drive_size_bytes{instance="a", group="burst"}'
        values: 1200x120
      - series: 'xkv_gateway_storage_group_rated_dwpd{instance="a", group="burst"}'
        values: 3x120
      - series: 'xkv_gateway_storage_group_drive_written_bytes_total{instance="a", group="new"}'
        values: 0+10x120
      - series: 'xkv_gateway_storage_group_used_bytes{instance="a", group="new"}'
        values: 0+10x120
      - series: 'xkv_gateway_storage_group_drive_size_bytes{instance="a", group="new"}'
        values: 1200x120
      - series: 'xkv_gateway_storage_group_rated_dwpd{instance="a", group="new"}'
        values: 0.5x120
      - series: 'xkv_gateway_storage_group_drive_written_bytes_total{instance="a", group="file"}'
        values: 0+40x120
      - series: 'xkv_gateway_storage_group_used_bytes{instance="a", group="file"}'
        values: 1200x120
      - series: 'xkv_gateway_storage_group_capacity_bytes{instance="a", group="file"}'
        values: 1200x120
      - series: 'xkv_gateway_storage_group_drive_size_bytes{instance="a", group="file"}'
        values: 120000x120
      - series: 'xkv_gateway_storage_group_rated_dwpd{instance="a", group="file"}'
        values: 3x120
    promql_expr_test:
      - expr: count by (alertname, group) (ALERTS{alertstate="firing"})
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="AkvCardWear", group="worn"}', value: 1}

  # Single events.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_misses_total{job="akv", instance="a", reason="payload_crc"}'
        values: 0x18 1 1
      - series: 'xkv_gateway_arenas_reduced_total{job="akv", instance="a"}'
        values: 0x18 1 1
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvCorruptValues"}', value: 1}
          - {labels: '{alertname="AkvSharedMemoryExhausted"}', value: 1}

  # A stale gateway may have another plan.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_cluster_answered{job="akv", instance="a"}'
        values: 0x20
      - series: 'xkv_gateway_cluster_answered{job="akv", instance="b"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_slot_plan_info{job="akv", instance="a", fingerprint="1"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_slot_plan_info{job="akv", instance="b", fingerprint="2"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvClusterStale"}', value: 1}

  # Current gateways disagree.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_cluster_answered{job="akv", instance="a"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_answered{job="akv", instance="b"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_slot_plan_info{job="akv", instance="a", fingerprint="1"}'
        values: 1x20
      - series: 'xkv_gateway_cluster_slot_plan_info{job="akv", instance="b", fingerprint="2"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvSlotPlansDiffer"}', value: 1}

  # A broken Secret leaves the old certificate in use.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_config_last_reload_successful{job="akv", instance="a", process="control"}'
        values: 0x20
      - series: 'xkv_gateway_certificate_expiry_timestamp_seconds{job="akv", instance="a", certificate="leaf"}'
        values: 500000x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvReloadFailed"}', value: 1}
          - {labels: '{alertname="AkvCertificateExpiring"}', value: 1}

  # A storage host has problems.
  - interval: 1m
    input_series:
      - series: 'xkv_gateway_cluster_problems{job="akv", instance="a"}'
        values: 1x20
      - series: 'card_cli_up{job="akv", instance="a"}'
        values: 0x20
      - series: 'ping_loss_percent{job="akv", instance="a", source="a", destination="b"}'
        values: 20x20
      - series: 'xkv_host_certificate_expiry_timestamp_seconds{job="akv", instance="a", certificate="leaf"}'
        values: 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AkvClusterProblem"}', value: 1}
          - {labels: '{alertname="AkvCardCliFailing"}', value: 1}
          - {labels: '{alertname="AkvPacketLoss"}', value: 1}
          - {labels: '{alertname="AkvCertificateExpiring"}', value: 1}
