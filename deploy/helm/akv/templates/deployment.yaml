{{- if include "akv.engine.deployed" . }}
{{- $engine := .Values.engine }}
{{- $sidecars := not (include "akv.gateway.perNode" .) }}
{{- if and $sidecars (has (int $engine.port) (list (int .Values.gateway.control.port) (int .Values.gateway.dataplane.port))) }}
{{- fail "engine.port is used by a gateway container; choose another port" }}
{{- end }}
{{- if has $engine.name (list "akv-control" "akv-dataplane" "akv-client") }}
{{- fail "engine.name is used by a gateway container; choose another name" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "akv.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
spec:
  {{- if hasKey .Values "replicas" }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  {{- with .Values.strategy }}
  strategy: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "akv.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: engine
  template: {{- include "akv.pod" (list . "akv.engine.pod" (include "akv.engine.podValues" . | fromYaml)) | nindent 4 }}
{{- else }}
{{- range $key, $value := pick .Values "podAnnotations" "podLabels" "initContainers" "extraContainers" "volumes" }}
{{- if $value }}
{{- fail (printf "%s is for the engine's pod, which this release does not run; set server.%[1]s or storage.%[1]s" $key) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "akv.engine.pod" -}}
{{- $engine := .Values.engine }}
{{- $sidecars := not (include "akv.gateway.perNode" .) }}
{{- $mounted := list }}
{{- range $engine.volumeMounts }}
{{- $mounted = append $mounted (clean .mountPath) }}
{{- end }}
{{- /* A pod with SPDK sidecars sets hostIPC, so it already has the host's /dev/shm. */}}
{{- $hasShm := or (has "/dev/shm" $mounted) (and $sidecars (eq .Values.profile "spdk")) }}
metadata:
  labels:
    app.kubernetes.io/component: engine
    {{- include "akv.engine.labels" . | nindent 4 }}
  annotations:
    {{- if $sidecars }}
    checksum/akv-config: {{ include "akv.configChecksum" . | quote }}
    {{- end }}
    kubectl.kubernetes.io/default-container: {{ $engine.name }}
spec:
  {{- include "akv.engine.podSpec" . | nindent 2 }}
  {{- if not $sidecars }}
  securityContext: {{- toYaml (.Values.podSecurityContext | default dict) | nindent 4 }}
  {{- end }}
  containers:
    - name: {{ $engine.name }}
      image: {{ required "set engine.image, or engine.enabled=false to patch your own Deployment" $engine.image | quote }}
      imagePullPolicy: {{ $engine.imagePullPolicy }}
      command: {{- include "akv.engine.command" . | fromJsonArray | toYaml | nindent 8 }}
      {{- with $engine.args }}
      args: {{- include "akv.words" . | fromJsonArray | toYaml | nindent 8 }}
      {{- end }}
      {{- range $key := list "resources" "securityContext" "startupProbe" "readinessProbe" "livenessProbe"
        "envFrom" "lifecycle" "workingDir" "volumeDevices" "resizePolicy" "terminationMessagePath"
        "terminationMessagePolicy" "stdin" "tty" }}
      {{- with get $engine $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- /* PyTorch and model caches need a user name and a home, which the image may lack for this uid. */}}
      {{- $defaults := list (dict "name" "HOME" "value" "/home/vllm") (dict "name" "USER" "value" "vllm") }}
      {{- $overridden := dict }}
      {{- range $engine.env }}
      {{- $_ := set $overridden .name true }}
      {{- if and (include "akv.engine.needsPythonPath" $) (eq .name "PYTHONPATH") .value }}
      {{- $_ := set . "value" (printf "%s:/opt/akv/python" .value) }}
      {{- end }}
      {{- end }}
      env:
        # In a pod with an IPv6 address, akv-run turns --host=0.0.0.0 into --host=::.
        - name: AKV_POD_IP
          valueFrom:
            fieldRef: {fieldPath: status.podIP}
        {{- range concat (include "akv.engine.env" . | fromYamlArray) $defaults }}
        {{- if not (hasKey $overridden .name) }}
        - {name: {{ .name }}, value: {{ .value }}}
        {{- end }}
        {{- end }}
        {{- with $engine.env }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {name: http, containerPort: {{ $engine.port }}}
        {{- with $engine.ports }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumeMounts:
        {{- include "akv.engine.volumeMounts" . | nindent 8 }}
        {{- if not (has "/home/vllm" $mounted) }}
        - {name: engine-home, mountPath: /home/vllm}
        {{- /*
        Mount .cache explicitly. Otherwise, if the user mounts a volume at .cache/huggingface, the container
        runtime creates a .cache that only root can write to.
        */}}
        {{- if not (has "/home/vllm/.cache" $mounted) }}
        - {name: engine-home, mountPath: /home/vllm/.cache, subPath: .cache}
        {{- end }}
        {{- end }}
        {{- if not $hasShm }}
        - {name: engine-shm, mountPath: /dev/shm}
        {{- end }}
        {{- with $engine.volumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    {{- include "akv.engine.volumes" . | nindent 4 }}
    - name: engine-home
      emptyDir: {}
    {{- if not $hasShm }}
    - name: engine-shm
      emptyDir: {medium: Memory}
    {{- end }}
{{- end }}
