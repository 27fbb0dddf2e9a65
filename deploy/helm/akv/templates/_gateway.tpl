{{/* What the gateway adds to a pod. deployment.yaml and patch.yaml both use these. */}}

{{/* Takes a port number. The probes do not depend on etcd, the cards or the other gateway process. */}}
{{- define "akv.gateway.probes" -}}
startupProbe:
  httpGet: {path: /readyz, port: {{ . }}}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 120
livenessProbe:
  httpGet: {path: /livez, port: {{ . }}}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 3
  terminationGracePeriodSeconds: 5
{{- /* Slower than liveness, so that the engine stays in its Service until a hung process is restarted. */}}
readinessProbe:
  httpGet: {path: /readyz, port: {{ . }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 4
{{- end }}

{{- define "akv.gateway.dataplane" -}}
{{- $values := .Values.gateway.dataplane }}
{{- $spdk := eq .Values.profile "spdk" }}
{{- $resources := deepCopy $values.resources }}
{{- $security := .Values.gateway.securityContext }}
{{- if $spdk }}
{{- $hugepages := dict "hugepages-2Mi" (printf "%dGi" (int .Values.spdk.hugepagesGiB)) }}
{{- $resources = merge $resources (dict "requests" $hugepages "limits" (deepCopy $hugepages)) }}
{{- $security = dict "privileged" true "runAsUser" 0 "runAsNonRoot" false }}
{{- end }}
{{- $memoryMiB := add 256 (div (int64 .Values.gateway.config.shared_memory_size) 1048576) -}}
- name: akv-dataplane
  {{- include "akv.container" . | nindent 2 }}
  restartPolicy: Always
  command: [akv-dataplane, --config, /etc/akv/config/gateway.yaml]
  {{- with $values.env }}
  env: {{- toYaml . | nindent 4 }}
  {{- end }}
  ports:
    - {name: akv-probes, containerPort: {{ $values.port }}}
  {{- include "akv.gateway.probes" $values.port | nindent 2 }}
  resources: {{- include "akv.resources" (list $resources $memoryMiB) | nindent 4 }}
  securityContext: {{- toYaml $security | nindent 4 }}
  volumeMounts:
    - {name: akv-config, mountPath: /etc/akv/config, readOnly: true}
    - {name: akv-socket, mountPath: /run/akv}
    - {name: akv-state, mountPath: /var/lib/akv}
    {{- if include "akv.dhchap.volumes" . }}
    - {name: akv-dhchap, mountPath: /etc/akv/dhchap, readOnly: true}
    {{- end }}
    {{- if .Values.gateway.namespaceSecrets }}
    - {name: akv-namespaces, mountPath: /etc/akv/namespaces, readOnly: true}
    {{- end }}
    {{- if $spdk }}
    - {name: akv-hugepages, mountPath: /dev/hugepages}
    - {name: akv-infiniband, mountPath: /dev/infiniband}
    {{- end }}
{{- end }}

{{- define "akv.gateway.control" -}}
{{- $values := .Values.gateway.control }}
{{- $security := deepCopy .Values.gateway.securityContext }}
{{- if eq .Values.profile "spdk" }}
{{- /* Only the dataplane's user can open its control socket. */}}
{{- $_ := set (set $security "runAsUser" 0) "runAsNonRoot" false }}
{{- end -}}
- name: akv-control
  {{- include "akv.container" . | nindent 2 }}
  restartPolicy: Always
  command: [akv-gateway, --config, /etc/akv/config/gateway.yaml]
  {{- with $values.env }}
  env: {{- toYaml . | nindent 4 }}
  {{- end }}
  ports:
    - {name: akv-metrics, containerPort: {{ $values.port }}}
  {{- include "akv.gateway.probes" $values.port | nindent 2 }}
  resources: {{- toYaml $values.resources | nindent 4 }}
  securityContext: {{- toYaml $security | nindent 4 }}
  volumeMounts:
    - {name: akv-config, mountPath: /etc/akv/config, readOnly: true}
    - {name: akv-socket, mountPath: /run/akv}
    - {name: akv-state, mountPath: /var/lib/akv}
    {{- if .Values.cluster.hosts }}
    - {name: akv-tls, mountPath: /etc/akv/tls, readOnly: true}
    {{- end }}
{{- end }}

{{/* Fields of the pod's spec, except its volumes. */}}
{{- define "akv.gateway.podSpec" -}}
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- if eq .Values.profile "spdk" }}
hostNetwork: true
hostIPC: true
dnsPolicy: ClusterFirstWithHostNet
{{- end }}
initContainers:
  {{- if .Values.engine.injectClient }}
  - name: akv-client
    {{- include "akv.initContainer" . | nindent 4 }}
    command: [sh, -ec, "cp -r /opt/awide/venv/lib/python3*/site-packages/akv_client* /out"]
    volumeMounts:
      - {name: akv-client, mountPath: /out}
  {{- end }}
  {{- include "akv.gateway.dataplane" . | nindent 2 }}
  {{- include "akv.gateway.control" . | nindent 2 }}
{{- end }}

{{- define "akv.gateway.volumes" -}}
- name: akv-config
  configMap: {name: {{ include "akv.name" . }}-config}
- name: akv-socket
  emptyDir: {medium: Memory}
- name: akv-state
  emptyDir: {}
{{- if .Values.engine.injectClient }}
- name: akv-client
  emptyDir: {}
{{- end }}
{{- if .Values.cluster.hosts }}
- name: akv-tls
  secret:
    secretName: {{ required "set cluster.tlsSecret to a Secret with ca.pem, cert.pem and key.pem" .Values.cluster.tlsSecret | quote }}
    defaultMode: 0440
{{- end }}
{{- with .Values.gateway.namespaceSecrets }}
- name: akv-namespaces
  secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}
{{- if eq .Values.profile "spdk" }}
- name: akv-hugepages
  emptyDir: {medium: HugePages-2Mi}
- name: akv-infiniband
  hostPath: {path: /dev/infiniband, type: Directory}
{{- end }}
{{ include "akv.dhchap.volumes" . }}
{{- end }}

{{- define "akv.engine.env" -}}
- {name: AKV_GATEWAY_SOCKET, value: /run/akv/gateway.sock}
{{- if .Values.engine.injectClient }}
- {name: PYTHONPATH, value: /opt/akv/python}
{{- end }}
{{- end }}

{{- define "akv.engine.volumeMounts" -}}
- {name: akv-socket, mountPath: /run/akv, readOnly: true}
{{- if .Values.engine.injectClient }}
- {name: akv-client, mountPath: /opt/akv/python, readOnly: true}
{{- end }}
{{- end }}

{{- define "akv.engine.kvTransferConfig" -}}
{{- dict "kv_connector" "AkvConnector" "kv_connector_module_path" "akv_client.vllm" "kv_role" "kv_both"
  "kv_connector_extra_config" .Values.engine.connector | toJson }}
{{- end }}
