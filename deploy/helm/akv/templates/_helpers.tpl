{{/* A valid Service name. With `-storage` it fits the 52 characters that a StatefulSet's revision label leaves. */}}
{{- define "akv.name" -}}
{{- $release := regexReplaceAll "^([0-9])" (replace "." "-" .Release.Name) "akv-${1}" -}}
{{- $name := ternary $release (printf "%s-akv" $release) (contains "akv" $release) -}}
{{- if gt (len $name) 44 -}}
{{- /* The hash keeps apart releases that differ only at the end. */ -}}
{{- $name = printf "%s-%s" (trunc 37 $name | trimSuffix "-") (sha256sum .Release.Name | trunc 6) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "akv.selectorLabels" -}}
app.kubernetes.io/name: akv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "akv.labels" -}}
{{ include "akv.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Fields of every container that runs the akv image. */}}
{{- define "akv.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Fields of an init container that only writes files. Without limits, the pod could not be Guaranteed. */}}
{{- define "akv.initContainer" -}}
{{ include "akv.container" . }}
securityContext: {{- toYaml .Values.gateway.securityContext | nindent 2 }}
resources:
  limits: {cpu: 100m, memory: 128Mi}
{{- end }}

{{/* Takes (list RESOURCES MIB). Adds a memory request of MIB unless RESOURCES has a memory request or limit. */}}
{{- define "akv.resources" -}}
{{- $resources := deepCopy (first .) }}
{{- if not (dig "limits" "memory" "" $resources) }}
{{- $resources = merge $resources (dict "requests" (dict "memory" (printf "%dMi" (last .)))) }}
{{- end }}
{{- toYaml $resources }}
{{- end }}
