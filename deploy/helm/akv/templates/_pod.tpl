{{/*
The metadata and spec of a pod, with the user's values applied. Every pod of the chart passes through this template.
Takes (list ROOT TEMPLATE VALUES): the name of the template with the chart's own fields, and the workload's values.
*/}}
{{- define "akv.pod" -}}
{{- $root := first . }}
{{- $values := last . }}
{{- $pod := include (index . 1) $root | fromYaml }}
{{- with $pod.Error }}
{{- fail . }}
{{- end }}

{{- $metadata := $pod.metadata }}
{{- $labels := merge $metadata.labels (include "akv.selectorLabels" $root | fromYaml) }}
{{- range $key, $_ := $values.podLabels }}
{{- if or (hasKey $labels $key) (has $key (list "akv-engine" "akv-gateway")) }}
{{- fail (printf "podLabels.%s is set by the chart; remove it" $key) }}
{{- end }}
{{- end }}
{{- $_ := merge $labels ($values.podLabels | default dict) (include "akv.commonLabels" $root | fromYaml) }}
{{- with $values.podAnnotations }}
{{- $_ := mergeOverwrite $metadata (dict "annotations" .) }}
{{- end }}

{{- $spec := merge $pod.spec (dict "automountServiceAccountToken" false "enableServiceLinks" false) }}
{{- range $key := list "nodeSelector" "tolerations" "affinity" "priorityClassName" "imagePullSecrets" }}
{{- if hasKey $values $key }}
{{- $_ := set $spec $key (get $values $key | deepCopy) }}
{{- else if get $root.Values $key }}
{{- $_ := set $spec $key (get $root.Values $key | deepCopy) }}
{{- end }}
{{- end }}
{{- range concat ($spec.initContainers | default list) $spec.containers }}
{{- include "akv.addDefaultEnv" (list . $values.env) }}
{{- include "akv.addDefaultEnv" (list . $root.Values.env) }}
{{- end }}
{{- /* The user's init containers run first, because one of them may mount the drives that akv waits for. */}}
{{- with $values.initContainers }}
{{- $_ := set $spec "initContainers" (concat . ($spec.initContainers | default list)) }}
{{- end }}
{{- with $values.extraContainers }}
{{- $_ := set $spec "containers" (concat $spec.containers .) }}
{{- end }}
{{- with $values.volumes }}
{{- $_ := set $spec "volumes" (concat $spec.volumes .) }}
{{- end }}
{{- $_ := mergeOverwrite $spec ($values.podSpec | default dict | deepCopy) }}
{{- toYaml $pod }}
{{- end }}

{{/* Takes (list CONTAINER ENV), and adds those variables of ENV that the container does not set. */}}
{{- define "akv.addDefaultEnv" -}}
{{- $container := first . }}
{{- $own := $container.env | default list }}
{{- $names := list }}
{{- range $own }}
{{- $names = append $names .name }}
{{- end }}
{{- $added := list }}
{{- range last . }}
{{- if not (has .name $names) }}
{{- $added = append $added . }}
{{- end }}
{{- end }}
{{- with $added }}
{{- $_ := set $container "env" (concat . $own) }}
{{- end }}
{{- end }}

{{/* The VALUES of akv.pod for the engine's pod. engine.env is left out, because it is only for the engine's container. */}}
{{- define "akv.engine.podValues" -}}
{{- $values := pick .Values "podAnnotations" "podLabels" "podSpec" "initContainers" "extraContainers" "volumes" }}
{{- range $key, $value := pick .Values.engine "nodeSelector" "tolerations" "affinity" "priorityClassName" "initContainers" }}
{{- $_ := set $values $key $value }}
{{- end }}
{{- toYaml $values }}
{{- end }}
