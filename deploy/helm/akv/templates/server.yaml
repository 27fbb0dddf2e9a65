{{- if .Values.server.drives }}
{{- include "akv.server.validate" . }}
{{- $server := .Values.server }}
{{- $hasDevices := include "akv.server.hasDevices" . }}
{{- $port := int .Values.gateway.control.port }}
{{- /* The list of drives and the record of cleared namespaces must survive a reboot, as the blocks do. */}}
{{- $statePath := printf "/var/lib/akv-node/%s/%s" .Release.Namespace (include "akv.name" .) }}
{{- $drives := list }}
{{- $driveMounts := list }}
{{- range $index, $path := $server.drives }}
{{- $path = clean $path }}
{{- if not (hasPrefix "/dev/" $path) }}
{{- $path = printf "%s/%s" $path (include "akv.server.folder" $) }}
{{- $driveMounts = append $driveMounts (dict "name" (printf "drive-%d" $index) "mountPath" $path "subPath" (base $path)) }}
{{- end }}
{{- $drives = append $drives $path }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "akv.name" . }}-server
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "akv.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: server
  template:
    metadata:
      {{- $labels := dict "app.kubernetes.io/component" "server" "akv-gateway" .Release.Name }}
      labels: {{- merge $labels (include "akv.selectorLabels" . | fromYaml) $server.podLabels | toYaml | nindent 8 }}
      annotations:
        checksum/akv-config: {{ include "akv.config" . | sha256sum | quote }}
        kubectl.kubernetes.io/default-container: akv
        {{- with $server.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- /* The group lets the gateway read gateway.namespaceSecrets. Kubernetes applies no fsGroup to host paths. */}}
      {{- $spec := dict "securityContext" (dict "fsGroup" 10001) }}
      {{- with .Values.imagePullSecrets }}
      {{- $_ := set $spec "imagePullSecrets" . }}
      {{- end }}
      {{- mergeOverwrite $spec $server.podSpec | toYaml | nindent 6 }}
      initContainers:
        - name: akv-folders
          {{- include "akv.server.image" . | nindent 10 }}
          command:
            - sh
            - -c
            - {{ .Files.Get "files/prepare-node.sh" | toYaml | indent 12 | trim }}
            - prepare-node.sh
          args:
            - {{ ternary 0 (int64 $server.securityContext.runAsUser) (not (empty $hasDevices)) | quote }}
            {{- range $driveMounts }}
            - {{ quote .mountPath }}
            {{- end }}
          resources:
            limits: {cpu: 100m, memory: 128Mi}
          securityContext:
            {{- $root := dict "runAsUser" 0 "runAsNonRoot" false "capabilities" (dict "add" (list "CHOWN" "DAC_OVERRIDE" "FOWNER")) }}
            {{- mergeOverwrite (deepCopy $server.securityContext) $root | toYaml | nindent 12 }}
          volumeMounts:
            - {name: akv-node-run, mountPath: /node/run}
            - {name: akv-node-lib, mountPath: /node/lib}
            {{- with $driveMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      containers:
        - name: akv
          {{- include "akv.server.image" . | nindent 10 }}
          command: [akv, serve]
          args:
            - --config=/etc/akv/gateway.yaml
            {{- if $hasDevices }}
            - --user=akv
            {{- end }}
            {{- with $server.capacityGiB }}
            - --capacity={{ int64 . }}G
            {{- end }}
            {{- concat (include "akv.words" $server.extraArgs | fromJsonArray) $drives | toYaml | nindent 12 }}
          env:
            - {name: AKV_DIR, value: /var/lib/akv}
          ports:
            - {name: akv-metrics, containerPort: {{ $port }}}
          # Checking that new drives are blank can take minutes.
          startupProbe:
            httpGet: {path: /livez, port: akv-metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          # `akv serve` restarts a hung child within a minute. This probe waits longer, so the kubelet
          # restarts the container only if `akv serve` fails to recover.
          livenessProbe:
            httpGet: {path: /livez, port: akv-metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 18
          # A rollout must stop at the first node whose cards do not come back into service. /readyz ignores
          # the cards, so this probe reads the number of active cards from the metrics.
          readinessProbe:
            exec:
              command:
                - python
                - -Sc
                - |
                  import http.client, re, sys
                  gateway = http.client.HTTPConnection("127.0.0.1", {{ $port }}, timeout=5)
                  gateway.request("GET", "/metrics")
                  if not re.search(rb"\nxkv_gateway_storage_groups_active [1-9]", gateway.getresponse().read()):
                      sys.exit("no card serves; run `akv doctor` in this container")
            periodSeconds: 10
            timeoutSeconds: 10
          resources: {{- include "akv.server.resources" . | nindent 12 }}
          {{- if $hasDevices }}
          # Only the process that opens the drives stays root.
          securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
          # The default path would be created in the node's /dev.
          terminationMessagePath: /run/termination-log
          {{- else }}
          securityContext: {{- toYaml $server.securityContext | nindent 12 }}
          {{- end }}
          volumeMounts:
            # Mount only the file. A ConfigMap's directory is world-writable, and `akv serve` as root refuses
            # a file in such a directory.
            - {name: akv-config, mountPath: /etc/akv/gateway.yaml, subPath: gateway.yaml, readOnly: true}
            - {name: akv-state, mountPath: /var/lib/akv}
            - {name: akv-socket, mountPath: /var/lib/akv/engines}
            {{- if .Values.gateway.namespaceSecrets }}
            - {name: akv-namespaces, mountPath: /etc/akv/namespaces, readOnly: true}
            {{- end }}
            {{- if $hasDevices }}
            - {name: devices, mountPath: /dev}
            {{- end }}
            {{- with $driveMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- if .Values.monitoring.podMonitor.enabled }}
        # The alerts about single drives need these metrics.
        - name: drive-metrics
          {{- include "akv.server.image" . | nindent 10 }}
          command: [akv-exporter, card, --listen=0.0.0.0:7892, --insecure]
          args: [--card-cli=akv-softcard list --json --state-dir=/var/lib/akv/cards]
          ports:
            - {name: drive-metrics, containerPort: 7892}
          resources:
            requests: {cpu: 10m, memory: 96Mi}
            limits: {memory: 256Mi}
          securityContext: {{- toYaml $server.securityContext | nindent 12 }}
          volumeMounts:
            - {name: akv-state, mountPath: /var/lib/akv, readOnly: true}
        {{- end }}
      volumes:
        - name: akv-config
          configMap: {name: {{ include "akv.name" . }}-config}
        {{- include "akv.gateway.socketVolume" . | nindent 8 }}
        - name: akv-state
          hostPath: {path: {{ $statePath }}/state, type: DirectoryOrCreate}
        - name: akv-node-run
          hostPath: {path: {{ include "akv.gateway.hostPath" . }}, type: DirectoryOrCreate}
        - name: akv-node-lib
          hostPath: {path: {{ $statePath }}, type: DirectoryOrCreate}
        {{- with .Values.gateway.namespaceSecrets }}
        - name: akv-namespaces
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- if $hasDevices }}
        # A container's own /dev has neither the links in /dev/disk nor drives that are attached later.
        - name: devices
          hostPath: {path: /dev, type: Directory}
        {{- end }}
        {{- range $driveMounts }}
        - name: {{ .name }}
          hostPath: {path: {{ dir .mountPath | quote }}, type: Directory}
        {{- end }}
{{- end }}
