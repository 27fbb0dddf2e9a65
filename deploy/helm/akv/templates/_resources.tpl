{{/* Memory requests and limits. See "Limit memory" in docs/guide/kubernetes.md. */}}

{{/* Converts a Kubernetes quantity, such as 500m, 1.5Gi or 2e9, to a number. */}}
{{- define "akv.quantity" -}}
{{- $units := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[a-zA-Z]*$" (toString .) }}
{{- if not (hasKey $units $unit) }}
{{- fail (printf "%v is not a quantity; write it like 500m or 2Gi" .) }}
{{- end }}
{{- mulf (trimSuffix $unit (toString .)) (get $units $unit) }}
{{- end }}

{{/*
Takes (list RESOURCES REQUEST_MIB LIMIT_MIB), and fills in the memory request and limit if RESOURCES omits them.
If the request exceeds the default limit, the limit is raised. If it exceeds an explicit limit, the request is
lowered. The request is always written, because Kubernetes would copy the limit into an absent request.

A container with limits for both CPU and memory requests its whole memory limit, which the Guaranteed QoS class
requires.
*/}}
{{- define "akv.resources" -}}
{{- $resources := deepCopy (first . | default dict) }}
{{- $requests := $resources.requests | default dict }}
{{- $limits := $resources.limits | default dict }}
{{- if not $requests.memory }}
{{- $_ := set $requests "memory" (and $limits.cpu $limits.memory | default (printf "%dMi" (index . 1))) }}
{{- end }}
{{- if not $limits.memory }}
{{- $requestIsLarger := gt (include "akv.quantity" $requests.memory | float64) (mulf (last .) 1048576) }}
{{- $_ := set $limits "memory" (ternary $requests.memory (printf "%dMi" (last .)) $requestIsLarger) }}
{{- end }}
{{- range $name, $limit := pick $limits "cpu" "memory" }}
{{- $request := get $requests $name }}
{{- if and $request $limit (gt (include "akv.quantity" $request | float64) (include "akv.quantity" $limit | float64)) }}
{{- $_ := set $requests $name $limit }}
{{- end }}
{{- end }}
{{- merge (dict "requests" $requests "limits" $limits) $resources | toYaml }}
{{- end }}

{{- define "akv.dataplane.usesSpdk" -}}
{{- if or (eq .Values.profile "spdk") (eq (get .Values.gateway.config "storage_backend") "kv-spdk") }}true{{ end }}
{{- end }}

{{/*
Takes (list ROOT AUTO), and returns the number of workers to budget for. For `thread_pool_size: auto`, the result
is AUTO, or 4 with SPDK. At run time, `auto` selects up to 32 workers, or up to 4 with little memory or with SPDK
(controlplane/gateway/config/schema.py).
*/}}
{{- define "akv.dataplane.workers" -}}
{{- $size := (first .).Values.gateway.config.thread_pool_size | default 1 }}
{{- if ne (toString $size) "auto" }}{{ $size }}{{ else if include "akv.dataplane.usesSpdk" (first .) }}4{{ else }}{{ last . }}{{ end }}
{{- end }}

{{/*
Takes (list ROOT AUTO). Returns the MiB for the dataplane's queues on 64 paths, as in dataplane/resources.py.
*/}}
{{- define "akv.dataplane.queuesMiB" -}}
{{- $workers := include "akv.dataplane.workers" . }}
{{- if include "akv.dataplane.usesSpdk" (first .) }}
{{- add 64 (mul 128 $workers) }}
{{- else }}
{{- mul 24 $workers }}
{{- end }}
{{- end }}

{{/* The MiB of the dataplane container's memory that are reserved for akv-supervisor and `kubectl exec`. */}}
{{- define "akv.dataplane.reserveMiB" -}}
128
{{- end }}

{{/* The part of shared_memory_size that is in hugepages, which a memory limit does not count. */}}
{{- define "akv.dataplane.hugepageBytes" -}}
{{- $config := .Values.gateway.config }}
{{- ternary (mul .Values.spdk.hugepagesGiB 1073741824) $config.hugepages_size (eq .Values.profile "spdk") | min $config.shared_memory_size }}
{{- end }}

{{/*
Takes (list ROOT RESOURCES REQUEST_MIB LIMIT_MIB), and works like akv.resources for a container with a gateway. The
default limit gets room for the memory tier, and for `auto` exceeds the memory of a node. The default request omits
the tier under any limit, because the kernel can take the tier's pages back.
*/}}
{{- define "akv.resourcesWithTier" -}}
{{- $resources := deepCopy (index . 1 | default dict) }}
{{- $limitMiB := last . }}
{{- $size := dig "memory_tier_size" "auto" (first .).Values.gateway.config }}
{{- if not (has (toString $size) (list "off" "false" "0")) }}
{{- $resources = merge $resources (dict "requests" (dict "memory" (printf "%dMi" (index . 2)))) }}
{{- if eq (toString $size) "auto" }}
{{- $limitMiB = max $limitMiB 4194304 }}
{{- else }}
{{- $limitMiB = add $limitMiB (divf $size 1048576 | ceil) }}
{{- end }}
{{- end }}
{{- include "akv.resources" (list $resources (index . 2) $limitMiB) }}
{{- end }}

{{/* The MiB that the dataplane's container needs without the memory tier. */}}
{{- define "akv.dataplane.neededMiB" -}}
{{- $config := .Values.gateway.config }}
{{- $arenas := sub $config.shared_memory_size (include "akv.dataplane.hugepageBytes" .) }}
{{- $socketValues := max 134217728 ($config.max_value_size | default 268435456) }}
{{- $processMiB := add 128 (include "akv.dataplane.queuesMiB" (list . 32)) (include "akv.dataplane.reserveMiB" .) }}
{{- add $processMiB (divf (add $arenas $socketValues) 1048576 | ceil) }}
{{- end }}

{{- define "akv.dataplane.resources" -}}
{{- $resources := .Values.gateway.dataplane.resources | default dict }}
{{- $neededMiB := include "akv.dataplane.neededMiB" . | int64 }}
{{- /*
A pod with CPU limits may rely on the Guaranteed QoS class for exclusive cores. A memory limit above the request
would end that class, so such a pod gets a higher limit only if the user has chosen the tier's size.
*/}}
{{- $limits := $resources.limits | default dict }}
{{- if and $limits.cpu (not $limits.memory) (not (hasKey .Values.gateway.config "memory_tier_size")) }}
{{- include "akv.resources" (list $resources $neededMiB $neededMiB) }}
{{- else }}
{{- include "akv.resourcesWithTier" (list . $resources $neededMiB $neededMiB) }}
{{- end }}
{{- end }}

{{/*
The default of memory_limit: the container's limit without the room for the memory tier, minus the reserve, which
the dataplane must not use.
*/}}
{{- define "akv.dataplane.memoryLimit" -}}
{{- $neededMiB := include "akv.dataplane.neededMiB" . | int64 }}
{{- $resources := include "akv.resources" (list .Values.gateway.dataplane.resources $neededMiB $neededMiB) | fromYaml }}
{{- $limit := include "akv.quantity" $resources.limits.memory | float64 }}
{{- sub $limit (mul (include "akv.dataplane.reserveMiB" .) 1048576) }}
{{- end }}

{{/*
Takes (list EXTRA_ARGS GIB), and returns the GiB that `akv serve` uses of each drive. A --capacity in EXTRA_ARGS comes
later on the command line, and so overrides GIB. Decimal units count as binary ones.
*/}}
{{- define "akv.serve.driveGiB" -}}
{{- $words := include "akv.words" (first .) | fromJsonArray | join " " | upper }}
{{- with regexFindAll "--CAPACITY[= ][0-9.]+ ?[KMGTP]?" $words -1 }}
{{- $units := dict "" 1 "K" 1024 "M" 1048576 "G" 1073741824 "T" 1099511627776 "P" 1125899906842624 }}
{{- $bytes := mulf (regexFind "[0-9.]+" (last .)) (get $units (regexFind "[KMGTP]$" (last .))) }}
{{- divf $bytes 1073741824 | ceil | int64 }}
{{- else }}
{{- last . | int64 }}
{{- end }}
{{- end }}

{{/*
The resources of `akv serve`, which divides the memory limit among its processes. Takes (list ROOT RESOURCES
DRIVES_GIB GATEWAY_MIB), where GATEWAY_MIB is 0 without a gateway. The request can index drives that are full of 1 MiB
blocks, and the limit 256 KiB blocks.
*/}}
{{- define "akv.serve.resources" -}}
{{- $capacityMiB := mul (index . 2) 1024 }}
{{- $requestMiB := add 2048 (div $capacityMiB 4096) }}
{{- $limitMiB := add 2048 (last .) (div $capacityMiB 300) }}
{{- if last . }}
{{- include "akv.resourcesWithTier" (list (first .) (index . 1) $requestMiB $limitMiB) }}
{{- else }}
{{- include "akv.resources" (list (index . 1) $requestMiB $limitMiB) }}
{{- end }}
{{- end }}
