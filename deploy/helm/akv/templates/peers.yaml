{{- if .Values.server.share }}
{{- $server := .Values.server }}
{{- if not $server.drives }}
{{- fail "server.share shares the nodes' own drives; set server.drives" }}
{{- end }}
{{- $selector := set (include "akv.selectorLabels" . | fromYaml) "app.kubernetes.io/component" "server" }}
apiVersion: v1
kind: Service
metadata: {{- include "akv.peers.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # A failed probe or an unreachable kubelet must not make the peers forget a server whose cards work.
  publishNotReadyAddresses: true
  selector: {{- toYaml $selector | nindent 4 }}
  ports:
    - {name: peers, port: 4419}
{{- if not $server.existingSecret }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "akv.peers.metadata" . | nindent 2 }}
data:
  secret: {{ include "akv.peers.secret" . | quote }}
{{- end }}
{{- if ($server.networkPolicy).enabled }}
{{- if $server.podSpec.hostNetwork }}
{{- fail "a NetworkPolicy does not protect pods on the host's network; turn off server.networkPolicy.enabled or server.podSpec.hostNetwork" }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "akv.peers.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- toYaml $selector | nindent 14 }}
    - ports:
        - port: akv-metrics
{{- end }}
{{- end }}

{{- define "akv.peers.metadata" -}}
name: {{ include "akv.name" . }}-peers
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "akv.labels" . | nindent 2 }}
{{- end }}

{{/* The installed secret, or else a new one, in base64. It is saved in .Release so that all calls agree. */}}
{{- define "akv.peers.secret" -}}
{{- if not .Release.akvSecret }}
{{- $installed := lookup "v1" "Secret" .Release.Namespace (printf "%s-peers" (include "akv.name" .)) }}
{{- $_ := set .Release "akvSecret" (dig "data" "secret" (randAlphaNum 64 | b64enc) $installed) }}
{{- end }}
{{- .Release.akvSecret }}
{{- end }}
