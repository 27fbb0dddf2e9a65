{{- if and (include "akv.gateway.perNode" .) (not .Values.server.drives) }}
{{ include "akv.daemonSet" (list . "gateway" .Values.gateway.daemonset) }}
{{- end }}

{{- define "akv.gateway.pod" -}}
{{- $user := 10001 }}
{{- range list (.Values.podSecurityContext).runAsUser (include "akv.gateway.securityContext" . | fromYaml).runAsUser }}
{{- $user = ternary $user (int64 .) (kindIs "invalid" .) }}
{{- end }}
metadata:
  labels:
    app.kubernetes.io/component: gateway
    akv-gateway: {{ .Release.Name | quote }}
  annotations:
    checksum/akv-config: {{ include "akv.configChecksum" . | quote }}
    kubectl.kubernetes.io/default-container: akv-control
spec:
  {{- include "akv.gateway.podSpec" . | nindent 2 }}
  tolerations: [{operator: Exists}]
  initContainers:
    # The kubelet creates root-owned folders, so change their owner. Any user in a pod that mounts the
    # socket may connect. Mode 0700 on the parent folder denies access to other users on the node.
    - name: akv-folders
      {{- include "akv.container" (list . dict) | nindent 6 }}
      command: [sh, -ec, "chmod 0700 /node; chown -R {{ $user }} /node/socket /node/state"]
      resources:
        limits: {cpu: 100m, memory: 128Mi}
      securityContext:
        runAsUser: 0
        runAsNonRoot: false
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL], add: [CHOWN]}
        seccompProfile: {type: RuntimeDefault}
      volumeMounts:
        - {name: akv-node, mountPath: /node}
  containers:
    {{- include "akv.gateway.containers" . | nindent 4 }}
  volumes:
    {{- include "akv.gateway.volumes" . | nindent 4 }}
    - name: akv-node
      hostPath: {path: {{ include "akv.gateway.hostPath" . }}, type: DirectoryOrCreate}
    - name: akv-node-state
      hostPath: {path: {{ include "akv.gateway.hostPath" . }}/state, type: DirectoryOrCreate}
{{- end }}
