{{/* Parts of server.yaml, the DaemonSet of `akv serve`. See docs/deploy/kubernetes.md. */}}

{{/* Not empty if server.drives includes a block device, which only a privileged container can open. */}}
{{- define "akv.server.hasDevices" -}}
{{- range .Values.server.drives }}
{{- if hasPrefix "/dev/" (clean .) }}true{{ end }}
{{- end }}
{{- end }}

{{/* The release's folder in each directory of server.drives. The pod sees no other file of that directory. */}}
{{- define "akv.server.folder" -}}
akv-cache.{{ .Release.Namespace }}.{{ include "akv.name" . }}
{{- end }}

{{/*
The resources of `akv serve`. A card's index grows as blocks are stored. The memory request is enough to index
drives that are full of 1 MiB blocks. `akv serve` lets the indexes use a quarter of the memory limit, which is
enough for 256 KiB blocks, the size that `akv status` checks.
*/}}
{{- define "akv.server.resources" -}}
{{- $server := .Values.server }}
{{- $capacityMiB := mul (len $server.drives) ($server.capacityGiB | default 4096) 1024 }}
{{- $sharedMiB := div .Values.gateway.config.shared_memory_size 1048576 }}
{{- $requestMiB := add 2048 (div $capacityMiB 4096) }}
{{- $limitMiB := add 2048 (mul 3 $sharedMiB) (div $capacityMiB 300) }}
{{- include "akv.resources" (list $server.resources $requestMiB $limitMiB) }}
{{- end }}

{{/* Takes the gateway.yaml of a separate gateway, and leaves out the keys that `akv serve` derives. */}}
{{- define "akv.server.config" -}}
{{- $config := omit . "client_socket" "client_socket_group" "dataplane_socket" "dataplane_probes" "state_dir" "status_file" "memory_limit" }}
{{- if eq (toString $config.thread_pool_size) "auto" }}
{{- if eq ($config.core_list | default "auto") "auto" }}
{{- $config = omit $config "thread_pool_size" "core_list" }}
{{- end }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{- define "akv.server.validate" -}}
{{- if ne .Values.profile "tcp" }}
{{- fail "profile does not apply to server.drives, which use no network; remove it" }}
{{- end }}
{{- if or .Values.dhchap.existingSecret .Values.gateway.config.dhchap_secret_file }}
{{- fail "with server.drives, each node generates its own key; remove dhchap.existingSecret and gateway.config.dhchap_secret_file" }}
{{- end }}
{{- if .Values.gateway.config.memory_limit }}
{{- fail "gateway.config.memory_limit does not apply to server.drives; set server.resources.limits.memory" }}
{{- end }}
{{- end }}
