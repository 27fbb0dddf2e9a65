{{- if .Values.monitoring.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "akv.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- mergeOverwrite (include "akv.labels" . | fromYaml) .Values.monitoring.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      akv-gateway: {{ .Release.Name | quote }}
  podMetricsEndpoints:
    - port: akv-metrics
      interval: {{ .Values.monitoring.podMonitor.interval }}
      # The alert rules select jobs that contain "akv", and compare the gateways of one job.
      relabelings:
        - action: replace
          targetLabel: job
          replacement: akv-gateway/{{ .Release.Namespace }}/{{ .Release.Name }}
    {{- if include "akv.gateway.perNode" . }}
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
    {{- end }}
{{- if .Values.storage.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "akv.name" . }}-storage
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- mergeOverwrite (include "akv.labels" . | fromYaml) .Values.monitoring.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "akv.storage.selectorLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .Values.monitoring.podMonitor.interval }}
      relabelings:
        - action: replace
          targetLabel: job
          replacement: akv-cards/{{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}
{{- end }}
{{- if .Values.monitoring.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "akv.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- mergeOverwrite (include "akv.labels" . | fromYaml) .Values.monitoring.prometheusRule.labels | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "akv.name" . }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- mergeOverwrite (include "akv.labels" . | fromYaml) .Values.monitoring.dashboard.labels | toYaml | nindent 4 }}
data:
  akv.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
