{{- if and (include "akv.gateway.perNode" .) (not .Values.server.drives) }}
{{- $values := .Values.gateway.daemonset }}
{{- $user := 10001 }}
{{- range list (.Values.podSecurityContext).runAsUser (include "akv.gateway.securityContext" . | fromYaml).runAsUser }}
{{- $user = ternary $user (int64 .) (kindIs "invalid" .) }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "akv.name" . }}-gateway
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "akv.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels:
        {{- include "akv.selectorLabels" . | nindent 8 }}
        app.kubernetes.io/component: gateway
        akv-gateway: {{ .Release.Name | quote }}
        {{- with $values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        checksum/akv-config: {{ include "akv.configChecksum" . | quote }}
        kubectl.kubernetes.io/default-container: akv-control
        {{- with $values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- $spec := include "akv.gateway.podSpec" . | fromYaml }}
      {{- with .Values.imagePullSecrets }}
      {{- $_ := set $spec "imagePullSecrets" . }}
      {{- end }}
      {{- mergeOverwrite $spec $values.podSpec | toYaml | nindent 6 }}
      initContainers:
        # The kubelet creates root-owned folders, so change their owner. Any user in a pod that mounts the
        # socket may connect. Mode 0700 on the parent folder denies access to other users on the node.
        - name: akv-folders
          {{- include "akv.container" . | nindent 10 }}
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
        {{- include "akv.gateway.containers" . | nindent 8 }}
      volumes:
        {{- include "akv.gateway.volumes" . | nindent 8 }}
        - name: akv-node
          hostPath: {path: {{ include "akv.gateway.hostPath" . }}, type: DirectoryOrCreate}
        - name: akv-node-state
          hostPath: {path: {{ include "akv.gateway.hostPath" . }}/state, type: DirectoryOrCreate}
{{- end }}
