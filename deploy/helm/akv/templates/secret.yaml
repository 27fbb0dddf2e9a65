{{- if and .Values.softcards.enabled (not .Values.dhchap.existingSecret) }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (printf "%s-dhchap" (include "akv.name" .)) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "akv.name" . }}-dhchap
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
data:
  seed: {{ dig "data" "seed" (randBytes 32 | sha256sum | b64enc) $existing | quote }}
{{- end }}
