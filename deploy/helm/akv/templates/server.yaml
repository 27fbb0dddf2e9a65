{{- if .Values.server.drives }}
{{- include "akv.server.validate" . }}
{{ include "akv.daemonSet" (list . "server" .Values.server) }}
{{- end }}

{{- define "akv.server.pod" -}}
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
metadata:
  labels:
    app.kubernetes.io/component: server
    akv-gateway: {{ .Release.Name | quote }}
  annotations:
    checksum/akv-config: {{ include "akv.config" . | sha256sum | quote }}
    kubectl.kubernetes.io/default-container: akv
spec:
  # The group lets the gateway read gateway.namespaceSecrets. Kubernetes applies no fsGroup to host paths.
  securityContext: {fsGroup: 10001}
  terminationGracePeriodSeconds: 60
  tolerations: [{operator: Exists}]
  initContainers:
    - name: wait-for-drives
      {{- include "akv.container" (list . $server.image) | nindent 6 }}
      command: [python, -m, server.prepare_node]
      args:
        - --root=/node
        - --runtime={{ include "akv.gateway.hostPath" . }}
        - --state={{ $statePath }}
        - --owner={{ ternary 0 (int64 $server.securityContext.runAsUser) (not (empty $hasDevices)) }}
        {{- if or $server.capacityGiB (contains "--capacity" (toJson $server.extraArgs)) }}
        - --allow-system-disk
        {{- end }}
        {{- toYaml $drives | nindent 8 }}
      resources:
        limits: {cpu: 500m, memory: 128Mi}
      securityContext:
        {{- $capabilities := dict "add" (list "CHOWN" "DAC_OVERRIDE" "FOWNER" "SYS_CHROOT") }}
        {{- $root := dict "runAsUser" 0 "runAsNonRoot" false "capabilities" $capabilities }}
        {{- mergeOverwrite (deepCopy $server.securityContext) $root | toYaml | nindent 8 }}
      volumeMounts:
        - {name: akv-node, mountPath: /node, mountPropagation: HostToContainer}
  containers:
    - name: akv
      {{- include "akv.container" (list . $server.image) | nindent 6 }}
      command: [akv, serve]
      args:
        - --config=/etc/akv/gateway.yaml
        {{- if $hasDevices }}
        - --user=akv
        {{- end }}
        {{- with $server.capacityGiB }}
        - --capacity={{ int64 . }}G
        {{- end }}
        {{- concat (include "akv.words" $server.extraArgs | fromJsonArray) $drives | toYaml | nindent 8 }}
      env:
        - {name: AKV_DIR, value: /var/lib/akv}
      {{- with $server.envFrom }}
      envFrom: {{- toYaml . | nindent 8 }}
      {{- end }}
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
      # A rollout must stop if the nodes' cards do not come back into service.
      readinessProbe:
        httpGet: {path: /readyz, port: akv-metrics}
        periodSeconds: 5
        timeoutSeconds: 5
      resources: {{- include "akv.server.resources" . | nindent 8 }}
      {{- if $hasDevices }}
      # Only the process that opens the drives stays root.
      securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0, readOnlyRootFilesystem: true}
      # The default path would be created in the node's /dev.
      terminationMessagePath: /run/termination-log
      {{- else }}
      securityContext: {{- toYaml $server.securityContext | nindent 8 }}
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
        {{- with concat $driveMounts ($server.volumeMounts | default list) }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: akv-config
      configMap: {name: {{ include "akv.name" . }}-config}
    {{- include "akv.gateway.socketVolume" . | nindent 4 }}
    - name: akv-state
      hostPath: {path: {{ $statePath }}/state, type: DirectoryOrCreate}
    # Only the init container mounts this volume. Any path below the root may be missing or have failed.
    - name: akv-node
      hostPath: {path: /, type: Directory}
    {{- with .Values.gateway.namespaceSecrets }}
    - name: akv-namespaces
      secret: {secretName: {{ quote . }}, defaultMode: 0440}
    {{- end }}
    {{- if $hasDevices }}
    # A container's own /dev has neither the links in /dev/disk nor drives that are attached later.
    - name: devices
      hostPath: {path: /dev, type: Directory}
    {{- end }}
    # The init container creates these links.
    {{- range $driveMounts }}
    - name: {{ .name }}
      hostPath: {path: {{ $statePath }}/{{ .name }}}
    {{- end }}
{{- end }}
