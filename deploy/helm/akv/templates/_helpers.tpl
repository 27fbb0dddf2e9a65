{{/*
The base name of the release's objects, valid as a Service name. With the suffix `-storage` it has at most 52
characters, because a longer StatefulSet name would not fit into the pods' revision label.
*/}}
{{- define "akv.name" -}}
{{- $release := regexReplaceAll "^([0-9])" (replace "." "-" .Release.Name) "akv-${1}" -}}
{{- $name := ternary $release (printf "%s-akv" $release) (contains "akv" $release) -}}
{{- if gt (len $name) 44 -}}
{{- /* The hash distinguishes release names that differ only in the truncated part. */ -}}
{{- $name = printf "%s-%s" (trunc 37 $name | trimSuffix "-") (sha256sum .Release.Name | trunc 6) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{- define "akv.selectorLabels" -}}
app.kubernetes.io/name: akv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* commonLabels, without the labels by which the chart selects pods. */}}
{{- define "akv.commonLabels" -}}
{{- $labels := omit (.Values.commonLabels | default dict) "akv-engine" "akv-gateway" }}
{{- omit $labels "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" | toYaml }}
{{- end }}

{{- define "akv.labels" -}}
{{- $labels := include "akv.selectorLabels" . | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/version" .Chart.AppVersion }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" .Release.Service }}
{{- $_ := set $labels "helm.sh/chart" (printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_") }}
{{- merge $labels (include "akv.commonLabels" . | fromYaml) | toYaml }}
{{- end }}

{{/*
Formats a value as a command-line argument. Helm reads numbers as floats, and toString would print large numbers
with an exponent.
*/}}
{{- define "akv.word" -}}
{{ ternary . (toJson .) (kindIs "string" .) }}
{{- end }}

{{/* Formats a list of values as a JSON list of command-line arguments. */}}
{{- define "akv.words" -}}
{{- $words := list }}
{{- range . }}
{{- $words = append $words (include "akv.word" .) }}
{{- end }}
{{- toJson $words }}
{{- end }}

{{/* Fields of every container that runs the akv image. Takes (list ROOT OVERRIDES), with overrides for `image`. */}}
{{- define "akv.container" -}}
{{- $root := first . }}
{{- $overrides := last . }}
{{- $image := merge (deepCopy $overrides) $root.Values.image }}
{{- /* An inherited digest would take precedence over the workload's own tag. */}}
{{- $digest := ternary $image.digest $overrides.digest (empty $overrides.tag) -}}
image: "{{ $image.repository }}:{{ $image.tag | default $root.Chart.AppVersion }}{{ with $digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/*
Fields of an init container that only writes files. The limits allow the pod to be in the Guaranteed QoS class.
*/}}
{{- define "akv.initContainer" -}}
{{ include "akv.container" (list . dict) }}
securityContext: {{- toYaml (.Values.gateway.securityContext | default dict) | nindent 2 }}
resources:
  limits: {cpu: 100m, memory: 128Mi}
{{- end }}

{{/* Takes (list CONTAINERS VALUES). Adds the user's container fields in VALUES to each of the CONTAINERS (YAML). */}}
{{- define "akv.customize" -}}
{{- $containers := fromYamlArray (first .) }}
{{- $values := last . }}
{{- range $container := $containers }}
{{- range $key := list "env" "envFrom" "volumeMounts" "resizePolicy" }}
{{- with get $values $key }}
{{- $_ := set $container $key (concat (get $container $key | default list) .) }}
{{- end }}
{{- end }}
{{- range $hook, $action := $values.lifecycle }}
{{- $lifecycle := $container.lifecycle | default dict }}
{{- if hasKey $lifecycle $hook }}
{{- fail (printf "lifecycle.%s of the container %s would replace the drain; remove it, or set storage.drainSeconds=0" $hook $container.name) }}
{{- end }}
{{- $_ := set $container "lifecycle" (set $lifecycle $hook $action) }}
{{- end }}
{{- end }}
{{- toYaml $containers }}
{{- end }}

{{/*
Takes a pod's security context, and adds defaults. Without an fsGroup, mounted Secrets belong to group 0 unless
the platform assigns a group, so the pod joins group 0. The fsGroupChangePolicy Always would make the private keys
on a volume group-writable, and akv refuses such keys.
*/}}
{{- define "akv.podSecurityContext" -}}
{{- $context := merge (deepCopy (. | default dict)) (dict "fsGroupChangePolicy" "OnRootMismatch") }}
{{- if kindIs "invalid" $context.fsGroup }}
{{- $_ := set $context "supplementalGroups" (append ($context.supplementalGroups | default list) 0) }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/* Puts a pod that uses RDMA on the host's network, because RDMA needs an IP address on the adapter. */}}
{{- define "akv.hostNetwork" -}}
{{- if and (ne .Values.profile "tcp") .Values.rdma.hostNetwork -}}
hostNetwork: true
dnsPolicy: ClusterFirstWithHostNet
{{- end }}
{{- end }}

{{/* The value maxAge, or nothing if it is unset. YAML reads an unquoted `off` as false. */}}
{{- define "akv.maxAge" -}}
{{- $text := get .Values "maxAge" | toString }}
{{- if has $text (list "off" "false") }}off
{{- else if $text }}
{{- $unit := get (dict "s" 1 "m" 60 "h" 3600 "d" 86400) (regexFind ".$" $text) | default 0 }}
{{- $seconds := mulf (regexFind "^[0-9.]+" $text | float64) $unit }}
{{- if not (and (regexMatch `^[0-9]{1,9}(\.[0-9]{1,3})?[smhd]$` $text) (ge $seconds 1.0) (le $seconds 315360000.0)) }}
{{- fail (printf "maxAge %s is not a duration from 1s to 3650d; write a number with s, m, h or d, such as 24h, or off" $text) }}
{{- end }}
{{- $text }}
{{- end }}
{{- end }}

{{/* The options that every `akv serve` of the release gets, in the DaemonSet and in the storage pods. */}}
{{- define "akv.serve.releaseOptions" -}}
{{- if .Values.allowPlainTcp }}
- --allow-plain-tcp
{{- end }}
{{- with include "akv.maxAge" . }}
- --max-age={{ . }}
{{- end }}
{{- with .Values.discardBlocks }}
- --discard-blocks={{ join "," . }}
{{- end }}
{{- end }}
