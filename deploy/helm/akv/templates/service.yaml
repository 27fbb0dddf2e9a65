{{- if .Values.engine.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "akv.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "akv.selectorLabels" . | nindent 4 }}
    app.kubernetes.io/component: engine
  ports:
    - {name: http, port: {{ .Values.service.port }}, targetPort: http}
{{- end }}
