{{/*
Takes (list ROOT CONFIG), and fails if the gateway would not start with this gateway.yaml. The error could
otherwise go unnoticed, because an engine's pod becomes ready without its gateway. values.schema.json checks only
each key in isolation.
*/}}
{{- define "akv.validateConfig" -}}
{{- $root := first . }}
{{- $values := $root.Values }}
{{- $config := last . }}

{{- range list "cluster_hostname" "cluster_secret" "storage_devices" }}
{{- if get $values.gateway.config . }}
{{- fail (printf "gateway.config.%s conflicts with the source of cards; use the values cluster or storageDevices" .) }}
{{- end }}
{{- end }}
{{- if hasKey $config "allow_plain_tcp" }}
{{- fail "gateway.config.allow_plain_tcp is set by the chart; use the value allowPlainTcp" }}
{{- end }}
{{- if hasKey $values.gateway.config "max_age" }}
{{- fail "gateway.config.max_age would not reach the storage pods; use the value maxAge" }}
{{- end }}
{{- if and $config.cluster_hostname (eq (get $config "cluster_security") "insecure-loopback") }}
{{- fail "gateway.config.cluster_security must be mtls in a pod; remove it" }}
{{- end }}
{{- if and $config.accept_cluster_uuid (not $config.cluster_hostname) }}
{{- fail "gateway.config.accept_cluster_uuid does not apply to storageDevices; remove it" }}
{{- end }}
{{- if and $config.start_clean (or $config.cluster_hostname (dig "shared_storage" true $config)) }}
{{- fail "gateway.config.start_clean would erase shared cards; it needs storageDevices and shared_storage: false" }}
{{- end }}

{{- if and $config.dhchap_ctrl_secret_file (not $config.dhchap_secret_file) }}
{{- fail "gateway.config.dhchap_ctrl_secret_file needs a host secret too; set dhchap.existingSecret" }}
{{- end }}
{{- range $name, $namespace := $config.namespaces }}
{{- if and $namespace.encrypt (not $config.namespace_secrets) }}
{{- fail (printf "gateway.config.namespaces.%s.encrypt needs a secret; set gateway.namespaceSecrets" $name) }}
{{- end }}
{{- end }}

{{- with $config.port }}
{{- $loopback := regexMatch `^\[?(127\.|::1\]?$)` ($config.bind_address | default "127.0.0.1") }}
{{- if not (or $loopback $config.namespace_secrets) }}
{{- fail "gateway.config.bind_address lets every host use the cache; set gateway.namespaceSecrets" }}
{{- end }}
{{- $taken := list (int $values.gateway.control.port) (int $values.gateway.dataplane.port) }}
{{- if and $values.engine.enabled (not (include "akv.gateway.perNode" $root)) }}
{{- $taken = append $taken (int $values.engine.port) }}
{{- end }}
{{- if has (int .) $taken }}
{{- fail "gateway.config.port is already used in the gateway's pod; choose another port" }}
{{- end }}
{{- end }}

{{- if and (eq (get $config "storage_backend") "kv-spdk") (eq (get $config "nvme_tcp_digests") "require") }}
{{- fail "kv-spdk cannot enforce gateway.config.nvme_tcp_digests: require; write prefer" }}
{{- end }}

{{- $container := ternary $values.gateway.dataplane $values.server (empty (include "akv.gateway.perNode" $root)) }}
{{- $hugepages := include "akv.quantity" (get (($container.resources).limits | default dict) "hugepages-2Mi") | float64 }}
{{- if gt (float64 $values.gateway.config.hugepages_size) $hugepages }}
{{- fail "gateway.config.hugepages_size exceeds the limit hugepages-2Mi; raise it in gateway.dataplane.resources, or for the DaemonSet in server.resources" }}
{{- end }}

{{- include "akv.validateCores" $root }}
{{- include "akv.validateDevices" $values }}
{{- end }}

{{- define "akv.validateMemory" -}}
{{- $root := first . }}
{{- $config := last . }}
{{- $neededMiB := add 160 (include "akv.dataplane.queuesMiB" (list $root 4)) }}
{{- if lt (include "akv.dataplane.memoryLimit" $root | int64) (mul $neededMiB 1048576) }}
{{- $containerMiB := add $neededMiB (include "akv.dataplane.reserveMiB" $root) }}
{{- fail (printf "gateway.dataplane.resources.limits.memory is too low; remove it, or write at least %dMi" $containerMiB) }}
{{- end }}
{{- if lt (int64 $config.memory_limit) (mul $neededMiB 1048576) }}
{{- fail (printf "gateway.config.memory_limit is below the %d MiB that the dataplane needs; remove it" $neededMiB) }}
{{- end }}
{{- end }}

{{- define "akv.validateCores" -}}
{{- $config := .Values.gateway.config }}
{{- if ne ($config.core_list | default "auto") "auto" }}
{{- $cores := list }}
{{- range splitList "," (nospace $config.core_list) }}
{{- $first := splitList "-" . | first | atoi }}
{{- $last := splitList "-" . | last | atoi }}
{{- if or (lt $last $first) (gt $last 4095) }}
{{- fail (printf "gateway.config.core_list has the invalid entry %s; write cores as 4-7 or 0,2,5-6" .) }}
{{- end }}
{{- $cores = concat $cores (untilStep $first (add1 $last | int) 1) }}
{{- end }}
{{- $needed := add1 (include "akv.dataplane.workers" (list $ 32)) }}
{{- if eq (toString $config.thread_pool_size) "auto" }}
{{- $needed = len $cores | min $needed | max 2 }}
{{- end }}
{{- if or (ne (len $cores) $needed) (ne (len (uniq $cores)) $needed) }}
{{- fail (printf "gateway.config.core_list must name %d different cores, one more than thread_pool_size" $needed) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "akv.validateDevices" -}}
{{- $nqns := dict }}
{{- $paths := dict }}
{{- range .storageDevices }}
{{- $transport := .transport | default "tcp" }}
{{- $path := cat .serial $transport (lower .traddr) (.trsvcid | default 4420) }}
{{- if or (hasKey $paths $path) (ne .nqn (get $nqns .serial | default .nqn)) }}
{{- fail (printf "storageDevices repeats the serial %s; list each card once per path, with one nqn" .serial) }}
{{- end }}
{{- if and (eq $transport "rdma") (eq $.profile "tcp") }}
{{- fail "storageDevices has the transport rdma, but the gateway gets no RDMA device; set profile: rdma" }}
{{- end }}
{{- $_ := set $nqns .serial .nqn }}
{{- $_ := set $paths $path true }}
{{- end }}
{{- if gt (len $nqns) 64 }}
{{- fail "storageDevices has more than 64 cards; remove some" }}
{{- end }}
{{- end }}
