{{/*
The akv.gateway.* templates define a gateway's two sidecars, and the parts that the DaemonSet of `akv serve` has in
common with them. The akv.engine.* templates define akv's additions to an engine's pod.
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
Takes (list ROOT CONTEXT). With RDMA, the gateway runs as root. The dataplane needs root because added capabilities
take effect only for root, and akv-control must run as the same user to open the dataplane's control socket.
*/}}
{{- define "akv.gateway.securityContext" -}}
{{- $root := ternary (dict) (dict "runAsUser" 0 "runAsNonRoot" false) (eq (first .).Values.profile "tcp") }}
{{- mergeOverwrite (deepCopy (last . | default dict)) $root | toYaml }}
{{- end }}

{{/* Takes (list ROOT CONTEXT), and adds the privileges that the dataplane needs in the release's profile. */}}
{{- define "akv.dataplane.securityContext" -}}
{{- $values := (first .).Values }}
{{- $context := include "akv.gateway.securityContext" . | fromYaml }}
{{- /* IPC_LOCK lifts the memlock limit. Only a privileged container may open devices from a host mount. */}}
{{- if and (eq $values.profile "rdma") $values.rdma.resource }}
{{- $_ := set $context "capabilities" (dict "drop" (list "ALL") "add" (list "IPC_LOCK")) }}
{{- else if ne $values.profile "tcp" }}
{{- $context = dict "privileged" true "runAsUser" 0 "runAsNonRoot" false }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/* Takes (list ROOT RESOURCES), and adds the hugepages and the RDMA device of the release's profile. */}}
{{- define "akv.dataplane.withDevices" -}}
{{- $values := (first .).Values }}
{{- $devices := dict }}
{{- if eq $values.profile "spdk" }}
{{- $_ := set $devices "hugepages-2Mi" (printf "%dGi" (int $values.spdk.hugepagesGiB)) }}
{{- end }}
{{- if and (ne $values.profile "tcp") $values.rdma.resource }}
{{- $_ := set $devices $values.rdma.resource 1 }}
{{- end }}
{{- merge (last . | fromYaml) (dict "requests" $devices "limits" (deepCopy $devices)) | toYaml }}
{{- end }}

{{/* The dataplane's mounts for the namespaces' secrets and for the release's profile. */}}
{{- define "akv.dataplane.mounts" -}}
{{- if .Values.gateway.namespaceSecrets }}
- {name: akv-namespaces, mountPath: /etc/akv/namespaces, readOnly: true}
{{- end }}
{{- if eq .Values.profile "spdk" }}
- {name: akv-hugepages, mountPath: /dev/hugepages}
{{- end }}
{{- if and (ne .Values.profile "tcp") (not .Values.rdma.resource) }}
- {name: akv-infiniband, mountPath: /dev/infiniband}
{{- end }}
{{- end }}

{{/*
The common fields of a sidecar. Takes (list ROOT PROGRAM PORT). A sidecar has no Kubernetes probes, because a failed
probe would block the engine's start or remove the pod from its Service.

allowPlainTcp is part of the command. In the ConfigMap, it would reach pods whose image may reject it. In `env`, a
later patch could not remove it, because Kubernetes merges that list.
*/}}
{{- define "akv.gateway.process" -}}
{{ include "akv.container" (list (first .) dict) }}
{{- $prefix := ternary "" "env, AKV_CONFIG_ALLOW_PLAIN_TCP=true, " (empty (first .).Values.allowPlainTcp) }}
command: [{{ $prefix }}akv-supervisor, --probe-port={{ int (last .) }}, --, {{ index . 1 }}, --config, /etc/akv/config/gateway.yaml]
restartPolicy: Always
{{- end }}

{{- define "akv.gateway.dataplane" -}}
{{- $values := .Values.gateway.dataplane -}}
- name: akv-dataplane
  {{- include "akv.gateway.process" (list . "akv-dataplane" $values.port) | nindent 2 }}
  ports:
    - {name: akv-probes, containerPort: {{ $values.port }}}
  resources: {{- include "akv.dataplane.withDevices" (list . (include "akv.dataplane.resources" .)) | nindent 4 }}
  securityContext: {{- include "akv.dataplane.securityContext" (list . .Values.gateway.securityContext) | nindent 4 }}
  volumeMounts:
    - {name: akv-config, mountPath: /etc/akv/config, readOnly: true}
    - {name: akv-socket, mountPath: /run/akv}
    - {name: akv-state, mountPath: /var/lib/akv}
    {{- include "akv.credentials.dataplaneMounts" . | nindent 4 }}
    {{- include "akv.dataplane.mounts" . | nindent 4 }}
{{- end }}

{{- define "akv.gateway.control" -}}
{{- $values := .Values.gateway.control -}}
- name: akv-control
  {{- include "akv.gateway.process" (list . "akv-control" $values.port) | nindent 2 }}
  ports:
    - {name: akv-metrics, containerPort: {{ $values.port }}}
  resources: {{- include "akv.resources" (list $values.resources 128 384) | nindent 4 }}
  securityContext: {{- include "akv.gateway.securityContext" (list . .Values.gateway.securityContext) | nindent 4 }}
  volumeMounts:
    - {name: akv-config, mountPath: /etc/akv/config, readOnly: true}
    - {name: akv-socket, mountPath: /run/akv}
    - {name: akv-state, mountPath: /var/lib/akv}
    {{- include "akv.credentials.controlMounts" . | nindent 4 }}
{{- end }}

{{/* Fields of the pod's spec, except its containers, volumes and security context. */}}
{{- define "akv.gateway.podSpec" -}}
{{ include "akv.credentials.podSpec" . }}
{{ include "akv.hostNetwork" . }}
{{- if eq .Values.profile "spdk" }}
hostIPC: true
{{- end }}
{{- end }}

{{/*
The volumes that sidecars and `akv serve` both need. The Secrets are optional, so that their absence cannot block an
engine's start. The gateway restarts until the files appear.
*/}}
{{- define "akv.gateway.volumes" -}}
{{ include "akv.gateway.socketVolume" . }}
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
securityContext: {{- include "akv.podSecurityContext" .Values.podSecurityContext | nindent 2 }}
{{ include "akv.gateway.podSpec" . }}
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
  {{- include "akv.customize" (list (include "akv.gateway.dataplane" .) .Values.gateway.dataplane) | nindent 2 }}
  {{- include "akv.customize" (list (include "akv.gateway.control" .) .Values.gateway.control) | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "akv.engine.volumes" -}}
{{- if include "akv.gateway.perNode" . }}
{{- include "akv.gateway.socketVolume" . }}
{{- else -}}
- name: akv-config
  configMap: {name: {{ include "akv.name" . }}-config, optional: true}
- name: akv-state
  emptyDir: {}
{{ include "akv.gateway.volumes" . }}
{{- with .Values.gateway.volumes }}
{{ toYaml . }}
{{- end }}
{{- end }}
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
