{{- if .Values.storage.enabled }}
{{- /*
The chart creates empty Secrets, and the storage pods fill them; see docs/cluster/kubernetes.md. The
pods may not create Secrets, because creating a Secret of the service-account-token type would give them the token
of any service account in the namespace. Patching is safe, because a Secret's type cannot change.
*/}}
{{- $storage := printf "%s-storage" (include "akv.name" .) }}
{{- $allowed := .Values.storage.allowedNamespaces | default list }}
{{- $namespaces := append $allowed .Release.Namespace | uniq | sortAlpha }}
{{- $customAccount := include "akv.credentials.customServiceAccount" . }}
{{- $gatewayAccount := $customAccount | default (printf "%s-gateway" (include "akv.name" .)) }}
{{- range ternary (list $storage $gatewayAccount) (list $storage) (empty $customAccount) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "akv.labels" $ | nindent 4 }}
  {{- if not (or (eq . $storage) $.Values.engine.enabled (include "akv.gateway.perNode" $)) }}
  annotations:
    # A patched Deployment outlives the release, and could create no pod without its service account.
    helm.sh/resource-policy: keep
  {{- end }}
automountServiceAccountToken: false
{{- end }}
---
apiVersion: v1
kind: Secret
type: Opaque
metadata:
  name: {{ $storage }}-cluster
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
  annotations:
    # This Secret lists the volumes that contain cluster data, and those volumes outlive the release.
    helm.sh/resource-policy: keep
---
# The leader reads this ConfigMap through the Kubernetes API, so changing it does not restart any pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $storage }}-access
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
data:
  namespaces: {{ join " " $namespaces | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "akv.storage.metadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, patch]
    resourceNames:
      - {{ $storage }}-cluster
      {{- range $namespaces }}
      - {{ $storage }}-gateway-{{ . }}
      {{- end }}
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get]
    resourceNames: [{{ $storage }}-access]
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    verbs: [get]
    resourceNames: [{{ $storage }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "akv.storage.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $storage }}}
subjects:
  - {kind: ServiceAccount, name: {{ $storage }}, namespace: {{ .Release.Namespace | quote }}}
{{- range $namespaces }}
{{- $name := printf "%s-gateway-%s" $storage . }}
---
apiVersion: v1
kind: Secret
type: Opaque
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "akv.labels" $ | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "akv.labels" $ | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames: [{{ $name }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "akv.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  {{- if has . $allowed }}
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:serviceaccounts:{{ . }}"}
  {{- else }}
  - {kind: ServiceAccount, name: {{ quote $gatewayAccount }}, namespace: {{ quote . }}}
  {{- end }}
{{- end }}
{{- end }}
