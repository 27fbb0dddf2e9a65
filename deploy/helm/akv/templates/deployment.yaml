{{- if include "akv.engine.deployed" . }}
{{- $engine := .Values.engine }}
{{- $sidecars := not (include "akv.gateway.perNode" .) }}
{{- $mounted := list }}
{{- range $engine.volumeMounts }}
{{- $mounted = append $mounted (clean .mountPath) }}
{{- end }}
{{- /* A pod with SPDK sidecars sets hostIPC, so it already has the host's /dev/shm. */}}
{{- $hasShm := or (has "/dev/shm" $mounted) (and $sidecars (eq .Values.profile "spdk")) }}
{{- if and $sidecars (has (int $engine.port) (list (int .Values.gateway.control.port) (int .Values.gateway.dataplane.port))) }}
{{- fail "engine.port is used by a gateway container; choose another port" }}
{{- end }}
{{- if has $engine.name (list "akv-control" "akv-dataplane" "akv-client") }}
{{- fail "engine.name is used by a gateway container; choose another name" }}
{{- end }}
{{- range list "akv-engine" "akv-gateway" "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" }}
{{- if hasKey ($.Values.podLabels | default dict) . }}
{{- fail (printf "podLabels.%s is set by the chart; remove it" .) }}
{{- end }}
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
  template:
    metadata:
      labels:
        {{- include "akv.selectorLabels" . | nindent 8 }}
        app.kubernetes.io/component: engine
        {{- include "akv.engine.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- if $sidecars }}
        checksum/akv-config: {{ include "akv.configChecksum" . | quote }}
        {{- end }}
        kubectl.kubernetes.io/default-container: {{ $engine.name }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- $spec := include "akv.engine.podSpec" . | fromYaml }}
      {{- if not $sidecars }}
      {{- $_ := set $spec "securityContext" (.Values.podSecurityContext | default dict) }}
      {{- end }}
      {{- with .Values.initContainers }}
      {{- $_ := set $spec "initContainers" (concat ($spec.initContainers | default list) .) }}
      {{- end }}
      {{- mergeOverwrite $spec .Values.podSpec | toYaml | nindent 6 }}
      containers:
        - name: {{ $engine.name }}
          image: {{ required "set engine.image, or engine.enabled=false to patch your own Deployment" $engine.image | quote }}
          imagePullPolicy: {{ $engine.imagePullPolicy }}
          command: {{- include "akv.engine.command" . | fromJsonArray | toYaml | nindent 12 }}
          {{- with $engine.args }}
          args: {{- include "akv.words" . | fromJsonArray | toYaml | nindent 12 }}
          {{- end }}
          {{- range $key := list "resources" "securityContext" "startupProbe" "readinessProbe" "livenessProbe"
            "envFrom" "lifecycle" "workingDir" "volumeDevices" "resizePolicy" "terminationMessagePath"
            "terminationMessagePolicy" "stdin" "tty" }}
          {{- with get $engine $key }}
          {{ $key }}: {{- toYaml . | nindent 12 }}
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
            {{- range concat (include "akv.engine.env" . | fromYamlArray) $defaults }}
            {{- if not (hasKey $overridden .name) }}
            - {name: {{ .name }}, value: {{ .value }}}
            {{- end }}
            {{- end }}
            {{- with $engine.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: {{ $engine.port }}}
            {{- with $engine.ports }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          volumeMounts:
            {{- include "akv.engine.volumeMounts" . | nindent 12 }}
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
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        {{- include "akv.engine.volumes" . | nindent 8 }}
        - name: engine-home
          emptyDir: {}
        {{- if not $hasShm }}
        - name: engine-shm
          emptyDir: {medium: Memory}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
