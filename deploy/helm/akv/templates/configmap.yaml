apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "akv.name" . }}-config
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
data:
  gateway.yaml: |
    {{- include "akv.config" . | nindent 4 }}
