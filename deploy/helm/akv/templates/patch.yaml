{{- if not (include "akv.engine.deployed" .) }}
# A strategic merge patch that adds the gateway to a Deployment or StatefulSet.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "akv.name" . }}-patch
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
data:
  patch: |
    spec:
      template:
        metadata:
          labels: {{- include "akv.engine.labels" . | nindent 12 }}
          {{- if not (include "akv.gateway.perNode" .) }}
          annotations:
            checksum/akv-config: {{ include "akv.configChecksum" . | quote }}
          {{- end }}
        spec:
          {{- if and (include "akv.credentials.fetched" .) (not (include "akv.gateway.perNode" .)) }}
          # If the service account's token were mounted, the engine could read the gateway's Secret.
          automountServiceAccountToken: {{ dig "automountServiceAccountToken" false (.Values.podSpec | default dict) }}
          {{- end }}
          {{- include "akv.engine.podSpec" . | nindent 10 }}
          containers:
            - name: {{ .Values.engine.name }}
              {{- with include "akv.engine.command" . | fromJsonArray }}
              command: {{- toYaml . | nindent 16 }}
              {{- end }}
              env: {{- include "akv.engine.env" . | nindent 16 }}
              volumeMounts: {{- include "akv.engine.volumeMounts" . | nindent 16 }}
          volumes: {{- include "akv.engine.volumes" . | nindent 12 }}
{{- end }}
