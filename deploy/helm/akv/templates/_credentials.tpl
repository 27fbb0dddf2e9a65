{{/*
Templates that provide a gateway's certificate and the cards' key. See docs/cluster/kubernetes.md.
*/}}

{{/* Not empty if the gateway fetches its credentials from a Secret that the storage pods publish. */}}
{{- define "akv.credentials.fetched" -}}
{{ if or .Values.storage.enabled .Values.cluster.release }}true{{ end }}
{{- end }}

{{/* A volume with the service account's token. Only containers that call the Kubernetes API mount it. */}}
{{- define "akv.apiAccess.volume" -}}
- name: akv-api-access
  projected:
    defaultMode: 0440
    sources:
      - serviceAccountToken: {path: token, expirationSeconds: 3600}
      - configMap:
          name: kube-root-ca.crt
          items: [{key: ca.crt, path: ca.crt}]
      - downwardAPI:
          items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]
{{- end }}

{{- define "akv.apiAccess.mount" -}}
- {name: akv-api-access, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end }}

{{/* The serviceAccountName that the user has set for the pods that run a gateway, if any. */}}
{{- define "akv.credentials.customServiceAccount" -}}
{{- $podSpec := ternary .Values.podSpec .Values.server.podSpec (empty (include "akv.gateway.perNode" .)) }}
{{- get ($podSpec | default dict) "serviceAccountName" }}
{{- end }}

{{/*
Sets the gateway's service account in the release that runs the storage. Other releases are granted access by
namespace, so their pods need no particular service account.
*/}}
{{- define "akv.credentials.podSpec" -}}
{{- if and .Values.storage.enabled (not (include "akv.credentials.customServiceAccount" .)) -}}
serviceAccountName: {{ include "akv.name" . }}-gateway
{{- end }}
{{- end }}

{{/* The keys of gateway.yaml for the cluster and its credentials. Scaling the storage does not change them. */}}
{{- define "akv.credentials.config" -}}
{{- $fetched := include "akv.credentials.fetched" . }}
{{- if $fetched }}
{{- $release := dict "Name" (.Values.cluster.release | default .Release.Name) }}
{{- $storage := printf "%s-storage" (include "akv.name" (dict "Release" $release)) }}
{{- $namespace := .Values.cluster.namespace | default .Release.Namespace }}
cluster_hostname: {{ $storage }}.{{ $namespace }}.svc.{{ .Values.clusterDomain }}
cluster_secret: {{ $namespace }}/{{ $storage }}-gateway-{{ .Release.Namespace }}
{{- else if .Values.cluster.hosts }}
cluster_hostname: {{ join "," .Values.cluster.hosts | quote }}
{{- end }}
{{- if or $fetched .Values.cluster.hosts }}
cluster_ca: /etc/akv/tls/ca.pem
cluster_cert: /etc/akv/tls/cert.pem
cluster_key: /etc/akv/tls/key.pem
{{- end }}
{{- if or $fetched .Values.dhchap.existingSecret }}
dhchap_secret_file: /etc/akv/dhchap/key
{{- end }}
{{- end }}

{{/* The credentials' volumes. Secrets are optional, so that a missing Secret cannot block an engine's start. */}}
{{- define "akv.credentials.volumes" -}}
{{- if include "akv.credentials.fetched" . }}
{{ include "akv.apiAccess.volume" . }}
- name: akv-tls
  emptyDir: {medium: Memory}
- name: akv-dhchap
  emptyDir: {medium: Memory}
{{- else }}
{{- if .Values.cluster.hosts }}
- name: akv-tls
  secret:
    secretName: {{ required "set cluster.tlsSecret to a Secret with ca.pem, cert.pem and key.pem" .Values.cluster.tlsSecret | quote }}
    defaultMode: 0440
    optional: true
{{- end }}
{{- with .Values.dhchap.existingSecret }}
- name: akv-dhchap
  secret: {secretName: {{ quote . }}, defaultMode: 0440, optional: true}
{{- end }}
{{- end }}
{{- end }}

{{- define "akv.credentials.controlMounts" -}}
{{- if include "akv.credentials.fetched" . }}
{{ include "akv.apiAccess.mount" . }}
- {name: akv-tls, mountPath: /etc/akv/tls}
- {name: akv-dhchap, mountPath: /etc/akv/dhchap}
{{- else if .Values.cluster.hosts }}
- {name: akv-tls, mountPath: /etc/akv/tls, readOnly: true}
{{- end }}
{{- end }}

{{- define "akv.credentials.dataplaneMounts" -}}
{{- if or (include "akv.credentials.fetched" .) .Values.dhchap.existingSecret -}}
- {name: akv-dhchap, mountPath: /etc/akv/dhchap, readOnly: true}
{{- end }}
{{- end }}
