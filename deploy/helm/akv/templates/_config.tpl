{{/* The keys of gateway.yaml that follow from the pod's layout and the source of cards. */}}
{{- define "akv.managedConfig" -}}
{{- if ne 1 (list .Values.server.drives .Values.storage.enabled .Values.cluster.release .Values.cluster.hosts .Values.storageDevices | compact | len) }}
{{- fail "choose one source of cards: set exactly one of server.drives, storage.enabled, cluster.release, cluster.hosts and storageDevices" }}
{{- end }}
{{- if and .Values.cluster.tlsSecret (not .Values.cluster.hosts) }}
{{- fail "cluster.tlsSecret applies only to cluster.hosts; remove it" }}
{{- end }}
{{- if and .Values.cluster.namespace (not .Values.cluster.release) }}
{{- fail "cluster.namespace applies only to cluster.release; remove it" }}
{{- end }}
{{- if and (or .Values.storage.allowedNamespaces .Values.storage.networkPolicy.enabled) (not .Values.storage.enabled) }}
{{- fail "set storage.allowedNamespaces and storage.networkPolicy.enabled in the release that has storage.enabled" }}
{{- end -}}
client_socket: /run/akv/gateway.sock
{{- $fsGroup := (.Values.podSecurityContext).fsGroup }}
client_socket_group: {{ ternary "null" (int64 $fsGroup) (kindIs "invalid" $fsGroup) }}
dataplane_socket: /var/lib/akv/dataplane.sock
state_dir: /var/lib/akv
status_file: /var/lib/akv/status.prom
{{- if eq .Values.profile "spdk" }}
storage_backend: kv-spdk
hugepages_size: {{ include "akv.dataplane.hugepageBytes" . }}
{{- end }}
{{- if .Values.gateway.namespaceSecrets }}
namespace_secrets: /etc/akv/namespaces/secrets.yaml
{{- end }}
{{- with include "akv.maxAge" . }}
max_age: {{ quote . }}
{{- end }}
{{ include "akv.credentials.config" . }}
{{- if .Values.storageDevices }}
storage_devices: {{ toJson .Values.storageDevices }}
{{- end }}
{{- end }}

{{/* gateway.yaml */}}
{{- define "akv.config" -}}
{{- $managed := include "akv.managedConfig" . | fromYaml }}
{{- range keys .Values.gateway.config }}
{{- if hasKey $managed . }}
{{- fail (printf "gateway.config.%s is set by the chart; remove it" .) }}
{{- end }}
{{- end }}
{{- if eq (int .Values.gateway.control.port) (int .Values.gateway.dataplane.port) }}
{{- fail "gateway.control.port and gateway.dataplane.port are equal; change one of them" }}
{{- end }}
{{- $listeners := dict }}
{{- range $key, $sidecar := dict "metrics" "control" "dataplane_probes" "dataplane" }}
{{- $port := int (get $.Values.gateway $sidecar).port }}
{{- $_ := set $listeners $key (printf "[::]:%d" $port) }}
{{- $probed := list (get $listeners $key) (printf "0.0.0.0:%d" $port) }}
{{- if and (hasKey $.Values.gateway.config $key) (not (has (get $.Values.gateway.config $key) $probed)) }}
{{- fail (printf "gateway.config.%s would fail the probes on port %d; set gateway.%s.port instead" $key $port $sidecar) }}
{{- end }}
{{- end }}
{{- $defaults := dict "memory_limit" (include "akv.dataplane.memoryLimit" . | int64) }}
{{- /*
Engines may share no group with the gateway here, so allow any user. Only containers that mount the socket can
reach it.
*/}}
{{- if or (include "akv.gateway.perNode" .) (kindIs "invalid" $managed.client_socket_group) }}
{{- $_ := set $defaults "client_socket_mode" "0666" }}
{{- end }}
{{- $config := merge (deepCopy .Values.gateway.config) $managed $listeners $defaults }}
{{- include "akv.validateConfig" (list . $config) }}
{{- if include "akv.gateway.perNode" . }}
{{- include "akv.server.config" (list . $config) }}
{{- else }}
{{- include "akv.validateMemory" (list . $config) }}
{{- toYaml $config }}
{{- end }}
{{- end }}

{{/* A checksum of the settings whose change requires new pods. A running sidecar reloads the omitted keys. */}}
{{- define "akv.configChecksum" -}}
{{- omit (include "akv.config" . | fromYaml) "log_level" "log_format" "storage_devices" | toJson | sha256sum }}
{{- end }}
