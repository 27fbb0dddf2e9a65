{{/* Parts of server.yaml, the DaemonSet of `akv serve`. See docs/guide/kubernetes.md. */}}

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
The deepest directory that contains every path of server.drives. The init container mounts this directory, and not
each drive, because a missing or failed volume blocks a pod. If this directory is missing or has failed, no drive is
usable, so the pod has to wait in any case. Devices count too, because they stay usable when a directory fails.
*/}}
{{- define "akv.server.commonDirectory" -}}
{{- $common := first .Values.server.drives | clean }}
{{- range $drive := .Values.server.drives }}
{{- range splitList "/" $common }}
{{- if not (hasPrefix (printf "%s/" $common) (printf "%s/" (clean $drive))) }}
{{- $common = dir $common }}
{{- end }}
{{- end }}
{{- end }}
{{- $common }}
{{- end }}

{{- define "akv.server.resources" -}}
{{- $server := .Values.server }}
{{- $driveGiB := include "akv.serve.driveGiB" (list $server.extraArgs ($server.capacityGiB | default 4096)) }}
{{- $capacityGiB := mul (len ($server.drives | default list)) $driveGiB }}
{{- /* The gateway gets about a third of the spare memory. Its queues to 64 peers need up to 768 MiB. */}}
{{- $gatewayMiB := mul 3 (div .Values.gateway.config.shared_memory_size 1048576) }}
{{- if $server.share }}
{{- $gatewayMiB = add $gatewayMiB 1024 }}
{{- end }}
{{- include "akv.dataplane.withDevices" (list . (include "akv.serve.resources" (list . $server.resources $capacityGiB $gatewayMiB))) }}
{{- end }}

{{- define "akv.server.securityContext" -}}
{{- if include "akv.server.hasDevices" . }}
{{- /* Only the process that opens the drives stays root. */ -}}
{privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
{{- else }}
{{- include "akv.dataplane.securityContext" (list . .Values.server.securityContext) }}
{{- end }}
{{- end }}

{{/* Takes (list ROOT CONFIG) with a sidecar's gateway.yaml, and leaves out the keys that `akv serve` derives. */}}
{{- define "akv.server.config" -}}
{{- $config := omit (last .) "client_socket" "client_socket_group" "dataplane_socket" "dataplane_probes" "state_dir" "status_file" "memory_limit" }}
{{- if and (first .).Values.server.drives (eq (toString $config.thread_pool_size) "auto") }}
{{- if eq ($config.core_list | default "auto") "auto" }}
{{- $config = omit $config "thread_pool_size" "core_list" }}
{{- end }}
{{- end }}
{{- toYaml $config }}
{{- end }}

{{- define "akv.server.validate" -}}
{{- if and .Values.server.drives (ne .Values.profile "tcp") }}
{{- fail "profile does not apply to server.drives, which are shared only over TCP; remove it" }}
{{- end }}
{{- if and .Values.server.drives (or .Values.dhchap.existingSecret .Values.gateway.config.dhchap_secret_file) }}
{{- fail "with server.drives, `akv serve` chooses the cards' key; remove dhchap.existingSecret and gateway.config.dhchap_secret_file" }}
{{- end }}
{{- if .Values.gateway.config.memory_limit }}
{{- fail "gateway.config.memory_limit does not apply to the DaemonSet; set server.resources.limits.memory" }}
{{- end }}
{{- end }}
