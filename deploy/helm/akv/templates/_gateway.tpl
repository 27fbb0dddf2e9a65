{{/*
The akv.gateway.* templates define the pod that runs a gateway. The akv.engine.* templates define akv's additions
to an engine's pod. In sidecar mode, these additions include the akv.gateway.* templates.
*/}}

{{- define "akv.gateway.perNode" -}}
{{ if or .Values.server.drives (eq .Values.gateway.mode "daemonset") }}true{{ end }}
{{- end }}

{{/* The release's folder on each node. It outlives the gateway's pod, so that engines can keep it mounted. */}}
{{- define "akv.gateway.hostPath" -}}
/run/akv-node/{{ .Release.Namespace }}/{{ include "akv.name" . }}
{{- end }}

{{- define "akv.gateway.socketVolume" -}}
- name: akv-socket
  {{- if include "akv.gateway.perNode" . }}
  hostPath: {path: {{ include "akv.gateway.hostPath" . }}/socket, type: DirectoryOrCreate}
  {{- else }}
  emptyDir: {medium: Memory}
  {{- end }}
{{- end }}

{{/*
With RDMA, both gateway containers run as root. The dataplane needs root because added capabilities take effect
only for root, and akv-control must run as the same user to open the dataplane's control socket.
*/}}
{{- define "akv.gateway.securityContext" -}}
{{- $root := ternary (dict) (dict "runAsUser" 0 "runAsNonRoot" false) (eq .Values.profile "tcp") }}
{{- mergeOverwrite (deepCopy (.Values.gateway.securityContext | default dict)) $root | toYaml }}
{{- end }}

{{/*
The common fields of a gateway container. Takes (list ROOT PROGRAM PORT). A sidecar has no Kubernetes probes,
because a failed probe would block the engine's start or remove the pod from its Service. In the DaemonSet, the
readiness probe only stops the rollout of a broken gateway.
*/}}
{{- define "akv.gateway.process" -}}
{{- $port := int (last .) -}}
{{ include "akv.container" (list (first .) dict) }}
command: [akv-supervisor, --probe-port={{ $port }}, --, {{ index . 1 }}, --config, /etc/akv/config/gateway.yaml]
{{- if include "akv.gateway.perNode" (first .) }}
readinessProbe:
  httpGet: {path: /readyz, port: {{ $port }}}
  periodSeconds: 5
  timeoutSeconds: 5
{{- else }}
restartPolicy: Always
{{- end }}
{{- end }}

{{- define "akv.gateway.dataplane" -}}
{{- $values := .Values.gateway.dataplane }}
{{- $spdk := eq .Values.profile "spdk" }}
{{- $rdma := ne .Values.profile "tcp" }}
{{- $mountsDevices := and $rdma (not .Values.rdma.resource) }}
{{- $devices := dict }}
{{- if $spdk }}
{{- $_ := set $devices "hugepages-2Mi" (printf "%dGi" (int .Values.spdk.hugepagesGiB)) }}
{{- end }}
{{- if and $rdma .Values.rdma.resource }}
{{- $_ := set $devices .Values.rdma.resource 1 }}
{{- end }}
{{- $resources := include "akv.dataplane.resources" . | fromYaml }}
{{- if $devices }}
{{- $resources = merge $resources (dict "requests" $devices "limits" (deepCopy $devices)) }}
{{- end }}
{{- $security := include "akv.gateway.securityContext" . | fromYaml }}
{{- /* Only a privileged container may open devices from a host mount. IPC_LOCK lifts the memlock limit. */}}
{{- if or $spdk $mountsDevices }}
{{- $security = dict "privileged" true "runAsUser" 0 "runAsNonRoot" false }}
{{- else if $rdma }}
{{- $_ := set $security "capabilities" (dict "drop" (list "ALL") "add" (list "IPC_LOCK")) }}
{{- end }}
- name: akv-dataplane
  {{- include "akv.gateway.process" (list . "akv-dataplane" $values.port) | nindent 2 }}
  {{- if include "akv.gateway.perNode" . }}
  {{- /* Keep the record of cleared namespaces on the node, because the engines outlive this pod. */}}
  env:
    - {name: AKV_CONFIG_STATE_DIR, value: /var/lib/akv-node}
  {{- end }}
  ports:
    - {name: akv-probes, containerPort: {{ $values.port }}}
  resources: {{- toYaml $resources | nindent 4 }}
  securityContext: {{- toYaml $security | nindent 4 }}
  volumeMounts:
    - {name: akv-config, mountPath: /etc/akv/config, readOnly: true}
    - {name: akv-socket, mountPath: /run/akv}
    - {name: akv-state, mountPath: /var/lib/akv}
    {{- if include "akv.gateway.perNode" . }}
    - {name: akv-node-state, mountPath: /var/lib/akv-node}
    {{- end }}
    {{- include "akv.credentials.dataplaneMounts" . | nindent 4 }}
    {{- if .Values.gateway.namespaceSecrets }}
    - {name: akv-namespaces, mountPath: /etc/akv/namespaces, readOnly: true}
    {{- end }}
    {{- if $spdk }}
    - {name: akv-hugepages, mountPath: /dev/hugepages}
    {{- end }}
    {{- if $mountsDevices }}
    - {name: akv-infiniband, mountPath: /dev/infiniband}
    {{- end }}
{{- end }}

{{- define "akv.gateway.control" -}}
{{- $values := .Values.gateway.control -}}
- name: akv-control
  {{- include "akv.gateway.process" (list . "akv-control" $values.port) | nindent 2 }}
  ports:
    - {name: akv-metrics, containerPort: {{ $values.port }}}
  resources: {{- include "akv.resources" (list $values.resources 128 384) | nindent 4 }}
  securityContext: {{- include "akv.gateway.securityContext" . | nindent 4 }}
  volumeMounts:
    - {name: akv-config, mountPath: /etc/akv/config, readOnly: true}
    - {name: akv-socket, mountPath: /run/akv}
    - {name: akv-state, mountPath: /var/lib/akv}
    {{- include "akv.credentials.controlMounts" . | nindent 4 }}
{{- end }}

{{- define "akv.gateway.containers" -}}
{{ include "akv.customize" (list (include "akv.gateway.dataplane" .) .Values.gateway.dataplane) }}
{{ include "akv.customize" (list (include "akv.gateway.control" .) .Values.gateway.control) }}
{{- end }}

{{/* Fields of the pod's spec, except its containers and volumes. */}}
{{- define "akv.gateway.podSpec" -}}
securityContext: {{- include "akv.podSecurityContext" .Values.podSecurityContext | nindent 2 }}
{{ include "akv.credentials.podSpec" . }}
{{ include "akv.hostNetwork" . }}
{{- if eq .Values.profile "spdk" }}
hostIPC: true
{{- end }}
{{- end }}

{{/*
The ConfigMap and the Secrets are optional, so that their absence cannot block an engine's start. akv-supervisor
restarts the gateway's processes until the files appear.
*/}}
{{- define "akv.gateway.volumes" -}}
- name: akv-config
  configMap: {name: {{ include "akv.name" . }}-config, optional: true}
{{ include "akv.gateway.socketVolume" . }}
- name: akv-state
  emptyDir: {}
{{- with .Values.gateway.namespaceSecrets }}
- name: akv-namespaces
  secret: {secretName: {{ quote . }}, defaultMode: 0440, optional: true}
{{- end }}
{{- if eq .Values.profile "spdk" }}
- name: akv-hugepages
  emptyDir: {medium: HugePages-2Mi}
{{- end }}
{{- if and (ne .Values.profile "tcp") (not .Values.rdma.resource) }}
- name: akv-infiniband
  hostPath: {path: /dev/infiniband, type: DirectoryOrCreate}
{{- end }}
{{ include "akv.credentials.volumes" . }}
{{- with .Values.gateway.volumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "akv.engine.labels" -}}
akv-engine: {{ .Release.Name | quote }}
{{- if not (include "akv.gateway.perNode" .) }}
akv-gateway: {{ .Release.Name | quote }}
{{- end }}
{{- end }}

{{/* Fields of the pod's spec, except its main containers and volumes. */}}
{{- define "akv.engine.podSpec" -}}
{{- $sidecars := not (include "akv.gateway.perNode" .) }}
{{- if $sidecars }}
{{- include "akv.gateway.podSpec" . }}
{{- end }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- if or $sidecars .Values.engine.injectClient }}
initContainers:
  {{- if .Values.engine.injectClient }}
  - name: akv-client
    {{- $container := include "akv.initContainer" . | fromYaml }}
    {{- set $container "image" (.Values.engine.clientImage | default $container.image) | toYaml | nindent 4 }}
    command: [python, -m, akv_client, --write-folder, /out]
    volumeMounts:
      - {name: akv-client, mountPath: /out}
  {{- end }}
  {{- if $sidecars }}
  {{- include "akv.gateway.containers" . | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "akv.engine.volumes" -}}
{{ include (ternary "akv.gateway.volumes" "akv.gateway.socketVolume" (empty (include "akv.gateway.perNode" .))) . }}
{{- if .Values.engine.injectClient }}
- name: akv-client
  emptyDir: {}
{{- end }}
{{- end }}

{{/*
Not empty if the chart must set PYTHONPATH, which overrides the image's value. akv-run makes that unnecessary,
because it adds the client to the existing PYTHONPATH.
*/}}
{{- define "akv.engine.needsPythonPath" -}}
{{ if and .Values.engine.injectClient (not (include "akv.engine.attached" .)) }}true{{ end }}
{{- end }}

{{- define "akv.engine.env" -}}
- {name: AKV_GATEWAY_SOCKET, value: /run/akv/gateway.sock}
{{- if include "akv.engine.needsPythonPath" . }}
- {name: PYTHONPATH, value: /opt/akv/python}
{{- end }}
{{- end }}

{{- define "akv.engine.volumeMounts" -}}
- {name: akv-socket, mountPath: /run/akv, readOnly: true}
{{- if .Values.engine.injectClient }}
- {name: akv-client, mountPath: /opt/akv/python, readOnly: true}
{{- end }}
{{- end }}
