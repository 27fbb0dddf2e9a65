{{- if and .Values.storage.enabled .Values.storage.networkPolicy.enabled }}
{{- $storage := .Values.storage }}
{{- if include "akv.hostNetwork" . }}
{{- fail "a NetworkPolicy does not protect pods on the host's network; turn off storage.networkPolicy.enabled or rdma.hostNetwork" }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "akv.storage.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "akv.storage.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "akv.storage.selectorLabels" . | nindent 14 }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "akv.selectorLabels" . | nindent 14 }}
              app.kubernetes.io/component: upgrade-check
      ports:
        - port: 9559
    - from:
        - namespaceSelector:
            matchExpressions:
              - key: kubernetes.io/metadata.name
                operator: In
                values: {{ prepend $storage.allowedNamespaces .Release.Namespace | uniq | toJson }}
          podSelector:
            matchExpressions:
              - {key: akv-gateway, operator: Exists}
        {{- with $storage.networkPolicy.extraGateways }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - port: 5000
        - port: {{ $storage.etcd.clientPort }}
        {{- /* A pod has at most one card per drive. */}}
        {{- range until (int $storage.drivesPerHost) }}
        - port: {{ add 4420 . }}
        {{- end }}
    {{- if .Values.monitoring.podMonitor.enabled }}
    - ports:
        - port: 7892
    {{- end }}
{{- end }}
