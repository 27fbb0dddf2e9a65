# Prometheus alert rules. `make docs` copies each description to the manual's section that `runbook` names.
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
          description: >-
            The alerts that depend on this target cannot fire. Read the log of its process, and check that
            Prometheus can reach its address.
          runbook: docs/reference/alarms.md#akvtargetdown

      - alert: AkvStatusStale
        expr: time() - xkv_gateway_status_timestamp_seconds > 120
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The metrics of {{ $labels.instance }} are no longer updated."
          description: >-
            Restart `akv-control`. If that process is healthy, check that the clocks of the gateway's host and
            of Prometheus agree.
          runbook: docs/reference/alarms.md#akvstatusstale

      - alert: AkvDataplaneDown
        expr: xkv_gateway_dataplane_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The dataplane of {{ $labels.instance }} does not respond."
          description: >-
            The engines get only misses. Read the log of `akv-dataplane`, and raise its memory limit if it was
            killed. If it runs, check that both gateway processes can access the same `dataplane_socket`.
          runbook: docs/reference/alarms.md#akvdataplanedown

      # `akv serve` still answers scrapes while akv-control is down, but without the gateway's metrics.
      - alert: AkvServerCritical
        expr: akv_alarm{severity="critical"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has the alarm {{ $labels.name }}."
          description: >-
            `akv status` on that server shows the cause and the fix.
          runbook: docs/reference/alarms.md#akvservercritical

      - alert: AkvPeerUnusable
        expr: akv_alarm{name=~"peer-.*|clears-.*|wrong-secret|duplicate-serial|card-without-slot"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has the alarm {{ $labels.name }} for {{ $labels.subject }}."
          description: >-
            A server cannot share blocks with a peer, or a peer harms the server. `akv status` shows the cause
            and the fix.
          runbook: docs/reference/alarms.md#akvpeerunusable

      # AkvTargetDown and AkvDataplaneDown can miss a crash loop, because one successful scrape resets their
      # timers. The 20-minute range keeps this rule firing while akv-control is down and serves no metrics.
      - alert: AkvGatewayRestarting
        expr: changes(xkv_gateway_start_time_seconds[20m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.process }} process of {{ $labels.instance }} keeps crashing or hanging."
          description: >-
            A gateway process has restarted three times in 20 minutes, which Kubernetes does not show. Search
            the container's log for `akv-supervisor`, or the log of `akv serve` for `Process is down`. Exit
            code 2 means an invalid configuration, and 137 usually a lack of memory.
          runbook: docs/reference/alarms.md#akvgatewayrestarting

      - alert: AkvWorkerStalled
        expr: xkv_gateway_worker_stall_seconds > 5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A worker thread of {{ $labels.instance }} is hung."
          description: >-
            The worker's clients get only misses. Restart `akv-dataplane`. If the stall recurs, check that no
            other process occupies the cores in `core_list`.
          runbook: docs/reference/alarms.md#akvworkerstalled

      - alert: AkvNoCards
        expr: xkv_gateway_storage_groups_active == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} can use no card."
          description: >-
            The engines get only misses. If only one gateway is affected, look up the faults in its metric
            `xkv_gateway_storage_group_fault`. Otherwise run `clustercli get_cluster`.
          runbook: docs/reference/alarms.md#akvnocards

      - alert: AkvCardOutOfService
        expr: count by (job, group) (xkv_gateway_storage_group_active == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Card {{ $labels.group }} is out of service on {{ $value }} gateways."
          description: >-
            The dialogs on that card are misses. `akv status` or `clustercli alarms` shows whether the card is
            sick, or which fault the gateways have with it.
          runbook: docs/reference/alarms.md#akvcardoutofservice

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
          description: >-
            Some reads miss, and some writes are lost. The dataplane's log names the card's fault.
          runbook: docs/reference/alarms.md#akvcarderrors

      - alert: AkvCardSaturated
        expr: count by (job, group) (max_over_time(xkv_gateway_storage_group_fault{fault="saturated"}[2m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Card {{ $labels.group }} is saturated: transfers of {{ $value }} gateways queue for it."
          description: >-
            Compare the card's throughput in `akv stats` with the bandwidth of its link and drives. If the
            throughput is close to that limit, add cards. Otherwise look for a degraded link. If only one
            gateway is affected, check that gateway's link and workers.
          runbook: docs/reference/alarms.md#akvcardsaturated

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
          description: >-
            Add drives, limit the writes of a namespace, or correct the rating. See
            docs/guide/storage.md#limit-the-wear.
          runbook: docs/reference/alarms.md#akvcardwear

      - alert: AkvCorruptValues
        expr: |
          sum by (job, instance) (
            increase(xkv_gateway_misses_total{reason=~"payload_crc|authentication|envelope_.*"}[15m])
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} read values that failed verification."
          description: >-
            The values were misses, so no wrong block reached an engine. A few are expected after a power
            failure. If the alert persists, set `nvme_tcp_digests` to `require` to rule out the network. If it
            still persists, replace the card that has the fault `corrupt-values`.
          runbook: docs/reference/alarms.md#akvcorruptvalues

      - alert: AkvWritesLost
        expr: |
          sum by (job, instance) (rate(xkv_gateway_lost_puts_total{reason!="rate_limited"}[5m]))
            / sum by (job, instance) (rate(xkv_gateway_puts_total[5m])) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} loses {{ $value | humanizePercentage }} of its writes."
          description: >-
            Group `xkv_gateway_lost_puts_total` by `reason`. For `no_space`, look for the alarm `drive-full`,
            or turn on eviction in a hardware card. For `timeout` or `deadline`, add a card or bandwidth.
            With `backlog_full` or `behind_gap`, no card need have failed: the engines store faster than the
            drives write, or memory is short. Blocks still hit while they are in memory. Add drives or memory.
          runbook: docs/reference/alarms.md#akvwriteslost

      - alert: AkvSlowLookups
        expr: |
          histogram_quantile(0.99,
            rate(xkv_gateway_request_duration_seconds_bucket{operation="exists"}[5m])
          ) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the lookups of {{ $labels.instance }} take over 50 ms."
          description: >-
            Look for a card with a high queue depth. If the rate of `xkv_gateway_worker_busy_seconds_total` is
            near `thread_pool_size`, add workers.
          runbook: docs/reference/alarms.md#akvslowlookups

      - alert: AkvSharedMemoryExhausted
        expr: increase(xkv_gateway_arenas_reduced_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A client of {{ $labels.instance }} got less shared memory than it requested."
          description: >-
            The client uses a slower transfer method. Raise `shared_memory_size`, and the container's memory
            limit.
          runbook: docs/reference/alarms.md#akvsharedmemoryexhausted

      - alert: AkvClusterStale
        expr: xkv_gateway_cluster_answered == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read the cluster."
          description: >-
            The gateway keeps using its cards, but a gateway in a new pod would start without cards, so
            replace no pods. See docs/cluster/gateways.md#troubleshoot.
          runbook: docs/reference/alarms.md#akvclusterstale

      - alert: AkvClusterProblem
        expr: max by (job) (xkv_gateway_cluster_problems) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has invalid records or more cards than its limit (clustercli cards limit)."
          description: >-
            A card may be unused. The gateway's log line `Cluster problem` names the record, and `clustercli
            alarms` shows the fix.
          runbook: docs/reference/alarms.md#akvclusterproblem

      - alert: AkvPlanNotApplied
        expr: xkv_gateway_plan_in_sync == 0 and xkv_gateway_dataplane_up == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The dataplane of {{ $labels.instance }} does not serve the current plan."
          description: >-
            If the dataplane logs `Plan refused`, it uses its previous cards. Run one `akv-control` per
            dataplane, from the same release. If it logs `Plan not served by all workers`, check that the
            cores of `core_list` are not overloaded.
          runbook: docs/reference/alarms.md#akvplannotapplied

      - alert: AkvSlotPlansDiffer
        expr: |
          count by (job) (count by (job, fingerprint) (
            xkv_gateway_cluster_slot_plan_info and on (job, instance) xkv_gateway_cluster_answered == 1
          )) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The gateways of {{ $labels.job }} have different slot plans."
          description: >-
            The gateways may not find each other's blocks. Compare their `num_dbs` and `cluster_hostname`.
            Scrape each cluster as a separate job.
          runbook: docs/reference/alarms.md#akvslotplansdiffer

      - alert: AkvReloadFailed
        expr: |
          xkv_gateway_config_last_reload_successful == 0
            or label_replace(akv_alarm{name="reload-failed"}, "process", "server", "", "")
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.process }} process of {{ $labels.instance }} rejected its new configuration."
          description: >-
            The process keeps its previous settings, but its next start may fail. The log line `Reload failed`
            gives the fix.
          runbook: docs/reference/alarms.md#akvreloadfailed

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
          description: >-
            The process will lose its access to the cluster. See docs/cluster/recover.md#renew-a-certificate.
          runbook: docs/reference/alarms.md#akvcertificateexpiring

      - alert: AkvCardServiceDown
        expr: xdp_service_status == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The storage service of card {{ $labels.serial }} is not running."
          description: >-
            The dialogs on that card are misses. Start the card, unless you stopped it for maintenance.
          runbook: docs/reference/alarms.md#akvcardservicedown

      - alert: AkvDriveFailed
        expr: max without (error) (xdp_drive_failed) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A drive of card {{ $labels.serial }} fails or hangs."
          description: >-
            `akv status` names the drive and the error. See docs/guide/storage.md#when-a-drive-fails.
          runbook: docs/reference/alarms.md#akvdrivefailed

      # A directory that was unavailable when a server's pod started belongs to no card, so it has no serial.
      - alert: AkvDriveUnused
        expr: xdp_drive_unused == 1 or akv_drive_state{serial="", state="unused"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Drive {{ $labels.drive }} of {{ $labels.instance }} is slow, full, missing or not in use."
          description: >-
            The card is in service. `akv status` shows the alarm `drive-slow`, `drive-unused` or `drive-full`,
            with its fix.
          runbook: docs/reference/alarms.md#akvdriveunused

      - alert: AkvCardCliFailing
        expr: card_cli_up == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The card CLI fails on {{ $labels.instance }}."
          description: >-
            The host's cards keep their last known state. The card exporter logs the cause as `card CLI
            failed`.
          runbook: docs/reference/alarms.md#akvcardclifailing

      - alert: AkvPacketLoss
        expr: ping_loss_percent > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Packets from {{ $labels.source }} to {{ $labels.destination }} are lost."
          description: >-
            If several hosts lose pings to one destination, check the destination's link. If one host loses
            pings to every destination, check that host.
          runbook: docs/reference/alarms.md#akvpacketloss
