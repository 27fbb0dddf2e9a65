# Prometheus alert rules. Each runbook is a section of the manual.
# Tests: tests/integration/monitoring/alerts_test.yaml
groups:
  - name: akv-gateway
    rules:
      - alert: AkvTargetDown
        expr: up{job=~".*akv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook: docs/troubleshoot/alerts.md#akvtargetdown

      - alert: AkvStatusStale
        expr: time() - xkv_gateway_status_timestamp_seconds > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The metrics of {{ $labels.instance }} are no longer updated."
          runbook: docs/troubleshoot/alerts.md#akvstatusstale

      - alert: AkvDataplaneDown
        expr: xkv_gateway_dataplane_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The dataplane of {{ $labels.instance }} does not respond."
          runbook: docs/troubleshoot/alerts.md#akvdataplanedown

      # `akv serve` still answers scrapes while akv-control is down, but without the gateway's metrics.
      - alert: AkvServerCritical
        expr: akv_alarm{severity="critical"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has the alarm {{ $labels.name }}."
          runbook: docs/troubleshoot/alerts.md#akvservercritical

      - alert: AkvPeerUnusable
        expr: akv_alarm{name=~"peer-.*|clears-.*|wrong-secret|duplicate-serial|card-without-slot"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has the alarm {{ $labels.name }} for {{ $labels.subject }}."
          runbook: docs/troubleshoot/alerts.md#akvpeerunusable

      # AkvTargetDown and AkvDataplaneDown can miss a crash loop, because one successful scrape resets their
      # timers. The 20-minute range keeps this rule firing while akv-control is down and serves no metrics.
      - alert: AkvGatewayRestarting
        expr: changes(xkv_gateway_start_time_seconds[20m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.process }} process of {{ $labels.instance }} keeps crashing or hanging."
          runbook: docs/troubleshoot/alerts.md#akvgatewayrestarting

      - alert: AkvWorkerStalled
        expr: xkv_gateway_worker_stall_seconds > 5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A worker thread of {{ $labels.instance }} is hung."
          runbook: docs/troubleshoot/alerts.md#akvworkerstalled

      - alert: AkvNoCards
        expr: xkv_gateway_storage_groups_active == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can use no card."
          runbook: docs/troubleshoot/alerts.md#akvnocards

      - alert: AkvCardOutOfService
        expr: count by (job, group) (xkv_gateway_storage_group_active == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Card {{ $labels.group }} is out of service on {{ $value }} gateways."
          runbook: docs/troubleshoot/alerts.md#akvcardoutofservice

      - alert: AkvCardErrors
        expr: |
          sum by (job, group) (
            rate(xkv_gateway_storage_group_timeouts_total[5m])
            + rate(xkv_gateway_storage_group_errors_total[5m])
            + rate(xkv_gateway_storage_group_reconnects_total[5m])
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Card {{ $labels.group }} keeps failing commands or reconnecting."
          runbook: docs/troubleshoot/alerts.md#akvcarderrors

      - alert: AkvCardSaturated
        expr: count by (job, group) (max_over_time(xkv_gateway_storage_group_fault{fault="saturated"}[2m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Card {{ $labels.group }} is saturated: transfers of {{ $value }} gateways queue for it."
          runbook: docs/troubleshoot/alerts.md#akvcardsaturated

      # Every gateway exports the same counter of the card, and gateways start and stop during the day. The
      # rule therefore takes the highest rate across gateways in each 5-minute step, and sums these over a
      # day. The second condition ignores bursts: the rate must exceed the rating for at least an hour in
      # total.
      - alert: AkvCardWear
        expr: |
          sum_over_time(max by (job, group) (
            rate(xkv_gateway_storage_group_drive_written_bytes_total[5m]) * 300
              / xkv_gateway_storage_group_drive_size_bytes
          )[1d:5m])
            - clamp_min(delta(max by (job, group) (
              xkv_gateway_storage_group_used_bytes / xkv_gateway_storage_group_drive_size_bytes
            )[1d:5m]), 0)
            > max by (job, group) (xkv_gateway_storage_group_rated_dwpd)
          and count_over_time(max by (job, group) (
            rate(xkv_gateway_storage_group_drive_written_bytes_total[5m]) * 86400
              / xkv_gateway_storage_group_drive_size_bytes > xkv_gateway_storage_group_rated_dwpd
          )[1d:5m]) >= 12
        labels: {severity: warning}
        annotations:
          summary: "Card {{ $labels.group }} made {{ $value | humanize }} drive writes in a day, above the rating."
          runbook: docs/troubleshoot/alerts.md#akvcardwear

      - alert: AkvCorruptValues
        expr: |
          sum by (job, instance) (
            increase(xkv_gateway_misses_total{reason=~"payload_crc|authentication|envelope_.*"}[15m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} read values that failed verification."
          runbook: docs/troubleshoot/alerts.md#akvcorruptvalues

      - alert: AkvWritesLost
        expr: |
          sum by (job, instance) (rate(xkv_gateway_lost_puts_total{reason!="rate_limited"}[5m]))
            / sum by (job, instance) (rate(xkv_gateway_puts_total[5m])) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} loses {{ $value | humanizePercentage }} of its writes."
          runbook: docs/troubleshoot/alerts.md#akvwriteslost

      - alert: AkvSlowLookups
        expr: |
          histogram_quantile(0.99,
            rate(xkv_gateway_request_duration_seconds_bucket{operation="exists"}[5m])
          ) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the lookups of {{ $labels.instance }} take over 50 ms."
          runbook: docs/troubleshoot/alerts.md#akvslowlookups

      - alert: AkvSharedMemoryExhausted
        expr: increase(xkv_gateway_arenas_reduced_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.instance }} got less shared memory than it requested."
          runbook: docs/troubleshoot/alerts.md#akvsharedmemoryexhausted

      - alert: AkvClusterStale
        expr: xkv_gateway_cluster_answered == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read the cluster."
          runbook: docs/troubleshoot/alerts.md#akvclusterstale

      - alert: AkvClusterProblem
        expr: max by (job) (xkv_gateway_cluster_problems) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has invalid records or more cards than its limit (clustercli cards limit)."
          runbook: docs/troubleshoot/alerts.md#akvclusterproblem

      - alert: AkvPlanNotApplied
        expr: xkv_gateway_plan_in_sync == 0 and xkv_gateway_dataplane_up == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The dataplane of {{ $labels.instance }} does not serve the current plan."
          runbook: docs/troubleshoot/alerts.md#akvplannotapplied

      - alert: AkvSlotPlansDiffer
        expr: |
          count by (job) (count by (job, fingerprint) (
            xkv_gateway_cluster_slot_plan_info and on (job, instance) xkv_gateway_cluster_answered == 1
          )) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The gateways of {{ $labels.job }} have different slot plans."
          runbook: docs/troubleshoot/alerts.md#akvslotplansdiffer

      - alert: AkvReloadFailed
        expr: |
          xkv_gateway_config_last_reload_successful == 0
            or label_replace(akv_alarm{name="reload-failed"}, "process", "server", "", "")
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.process }} process of {{ $labels.instance }} rejected its new configuration."
          runbook: docs/troubleshoot/alerts.md#akvreloadfailed

  - name: akv-cluster
    rules:
      - alert: AkvCertificateExpiring
        expr: |
          (
            xkv_gateway_certificate_expiry_timestamp_seconds or xkv_host_certificate_expiry_timestamp_seconds
          ) - time() < 7 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} has under 7 days left."
          runbook: docs/troubleshoot/alerts.md#akvcertificateexpiring

      - alert: AkvCardServiceDown
        expr: xdp_service_status == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The storage service of card {{ $labels.serial }} is not running."
          runbook: docs/troubleshoot/alerts.md#akvcardservicedown

      - alert: AkvDriveFailed
        expr: max without (error) (xdp_drive_failed) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A drive of card {{ $labels.serial }} fails or hangs."
          runbook: docs/troubleshoot/alerts.md#akvdrivefailed

      # A directory that was unavailable when a server's pod started belongs to no card, so it has no serial.
      - alert: AkvDriveUnused
        expr: xdp_drive_unused == 1 or akv_drive_state{serial="", state="unused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} is slow, full, missing or not in use."
          runbook: docs/troubleshoot/alerts.md#akvdriveunused

      - alert: AkvCardCliFailing
        expr: card_cli_up == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The card CLI fails on {{ $labels.instance }}."
          runbook: docs/troubleshoot/alerts.md#akvcardclifailing

      - alert: AkvPacketLoss
        expr: ping_loss_percent > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Packets from {{ $labels.source }} to {{ $labels.destination }} are lost."
          runbook: docs/troubleshoot/alerts.md#akvpacketloss
