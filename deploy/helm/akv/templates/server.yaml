{{- if include "akv.gateway.perNode" . }}
{{- include "akv.server.validate" . }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "akv.name" . }}-server
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
spec:
  {{- with .Values.server.updateStrategy }}
  updateStrategy: {{- ternary (pick . "type") . (eq (get . "type") "OnDelete") | toYaml | nindent 4 }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "akv.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: server
  template: {{- include "akv.pod" (list . "akv.server.pod" .Values.server) | nindent 4 }}
{{- end }}

{{- define "akv.server.pod" -}}
{{- $server := .Values.server }}
{{- $hasDevices := include "akv.server.hasDevices" . }}
{{- $security := include "akv.server.securityContext" . | fromYaml }}
{{- $peers := printf "%s-peers" (include "akv.name" .) }}
{{- $port := int .Values.gateway.control.port }}
{{- /* The list of drives and the record of cleared namespaces must survive a reboot, as the blocks do. */}}
{{- $statePath := printf "/var/lib/akv-node/%s/%s" .Release.Namespace (include "akv.name" .) }}
{{- $runtimePath := include "akv.gateway.hostPath" . }}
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
    {{- if and $server.share (not $server.existingSecret) }}
    checksum/akv-secret: {{ include "akv.peers.secret" . | sha256sum | quote }}
    {{- end }}
    kubectl.kubernetes.io/default-container: akv
spec:
  {{- include "akv.gateway.podSpec" . | nindent 2 }}
  {{- if $server.share }}
  # The peers' name must also resolve with server.podSpec.hostNetwork.
  dnsPolicy: ClusterFirstWithHostNet
  {{- end }}
  # The group lets the server read its Secrets. Kubernetes applies no fsGroup to host paths.
  securityContext: {fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
  # The stop takes up to two minutes, and freeing a memory tier of terabytes then takes minutes more.
  terminationGracePeriodSeconds: 600
  tolerations: [{operator: Exists}]
  initContainers:
    - name: wait-for-drives
      {{- include "akv.container" (list . $server.image) | nindent 6 }}
      command: [python, -m, controlplane.server.prepare_node]
      args:
        - --root=/node
        - --runtime={{ $runtimePath }}
        - --state={{ $statePath }}
        - --owner={{ int64 $security.runAsUser }}
        {{- if or $server.capacityGiB (contains "--capacity" (toJson $server.extraArgs)) }}
        - --allow-system-disk
        {{- end }}
        {{- range $drives }}
        - {{ quote . }}
        {{- end }}
      resources:
        limits: {cpu: 500m, memory: 128Mi}
      securityContext:
        {{- $capabilities := dict "add" (list "CHOWN" "DAC_OVERRIDE" "FOWNER" "SYS_CHROOT") }}
        {{- $root := dict "runAsUser" 0 "runAsNonRoot" false "capabilities" $capabilities }}
        {{- mergeOverwrite (deepCopy $server.securityContext) $root | toYaml | nindent 8 }}
      volumeMounts:
        {{- if $driveMounts }}
        - name: akv-drives
          mountPath: {{ printf "/node%s" (include "akv.server.commonDirectory" .) | clean | quote }}
          mountPropagation: HostToContainer
        - {name: akv-system-disk, mountPath: /node/etc/hosts, readOnly: true}
        {{- end }}
        - {name: akv-node-state, mountPath: /node{{ $statePath }}}
        - {name: akv-node-runtime, mountPath: /node{{ $runtimePath }}}
        # Other containers mount these two folders. As mount points, they cannot be replaced with links.
        - {name: akv-state, mountPath: /node{{ $statePath }}/state}
        - {name: akv-socket, mountPath: /node{{ $runtimePath }}/socket}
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
        {{- if $server.share }}
        - --peers={{ $peers }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}.
        - --secret=/etc/akv/peers.secret
        {{- end }}
        {{- include "akv.serve.releaseOptions" . | nindent 8 }}
        {{- range concat (include "akv.words" $server.extraArgs | fromJsonArray) $drives }}
        - {{ quote . }}
        {{- end }}
      env:
        - {name: AKV_DIR, value: /var/lib/akv}
      {{- with pick $server "envFrom" "lifecycle" "resizePolicy" }}
      {{- toYaml . | nindent 6 }}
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
        terminationGracePeriodSeconds: 60
      # A rollout must stop if the new servers cannot use any card.
      readinessProbe:
        httpGet: {path: /readyz, port: akv-metrics}
        periodSeconds: 5
        timeoutSeconds: 5
      resources: {{- include "akv.server.resources" . | nindent 8 }}
      securityContext: {{- toYaml $security | nindent 8 }}
      {{- if $hasDevices }}
      # The default path would be created in the node's /dev.
      terminationMessagePath: /run/termination-log
      {{- end }}
      volumeMounts:
        # Mount only the file. A ConfigMap's directory is world-writable, and `akv serve` as root refuses
        # a file in such a directory.
        - {name: akv-config, mountPath: /etc/akv/gateway.yaml, subPath: gateway.yaml, readOnly: true}
        - {name: akv-state, mountPath: /var/lib/akv}
        - {name: akv-socket, mountPath: /var/lib/akv/engines}
        {{- include "akv.dataplane.mounts" . | nindent 8 }}
        {{- include "akv.credentials.controlMounts" . | nindent 8 }}
        {{- if not (include "akv.credentials.fetched" .) }}
        {{- include "akv.credentials.dataplaneMounts" . | nindent 8 }}
        {{- end }}
        {{- if $server.share }}
        - {name: akv-peers, mountPath: /etc/akv/peers.secret, subPath: secret, readOnly: true}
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
    {{- include "akv.gateway.volumes" . | nindent 4 }}
    - name: akv-state
      hostPath: {path: {{ $statePath }}/state, type: DirectoryOrCreate}
    - name: akv-node-state
      hostPath: {path: {{ $statePath }}, type: DirectoryOrCreate}
    - name: akv-node-runtime
      hostPath: {path: {{ $runtimePath }}, type: DirectoryOrCreate}
    {{- if $driveMounts }}
    - name: akv-drives
      hostPath:
        path: {{ include "akv.server.commonDirectory" . | quote }}
        {{- /* The kubelet checks a type before the user's init containers, which may create the directory. */}}
        {{- if not $server.initContainers }}
        type: Directory
        {{- end }}
    # The init container only compares this file's device number with those of the drives.
    - name: akv-system-disk
      hostPath: {path: /etc/hosts, type: File}
    {{- end }}
    {{- if $server.share }}
    - name: akv-peers
      secret:
        secretName: {{ $server.existingSecret | default $peers | quote }}
        items: [{key: secret, path: secret, mode: 0440}]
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
