{{- if include "akv.engine.deployed" . }}
{{- $service := .Values.service }}
{{- if and $service.nodePort (not (has $service.type (list "NodePort" "LoadBalancer"))) }}
{{- fail "service.nodePort needs the service.type NodePort or LoadBalancer; set one" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "akv.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- mergeOverwrite (include "akv.labels" . | fromYaml) ($service.labels | default dict) | toYaml | nindent 4 }}
  {{- with $service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with omit $service "annotations" "labels" "port" "nodePort" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  selector:
    {{- include "akv.selectorLabels" . | nindent 4 }}
    app.kubernetes.io/component: engine
  ports:
    - name: http
      port: {{ $service.port }}
      targetPort: http
      {{- with $service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
{{- end }}
