{{- if .Values.storage.enabled }}
{{- /* Refuses upgrades that would harm the storage pods, before anything changes. See docs/cluster/kubernetes.md. */}}
{{- $statefulSet := include (print .Template.BasePath "/storage.yaml") . | splitList "\n---\n" | last | fromYaml }}
{{- $name := $statefulSet.metadata.name }}
{{- $pod := $statefulSet.spec.template }}
{{- $podChecksum := toJson $pod | sha256sum }}
{{- $claimsChecksum := toJson $statefulSet.spec.volumeClaimTemplates | sha256sum }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-checksums" $name) }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if ne $claimsChecksum (dig "data" "claims" $claimsChecksum $installed) }}
{{- fail "Kubernetes cannot change the volumes of a StatefulSet (storage.capacityGiB, drivesPerHost or persistence); follow \"Grow the cards\" or \"Add drives\" in docs/cluster/kubernetes.md" }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-checksums
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
data:
  pod: {{ quote $podChecksum }}
  claims: {{ quote $claimsChecksum }}
---
# This Job runs the new image. If the image cannot be pulled or started, the upgrade fails before any pod is
# replaced.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "akv.name" . }}-upgrade-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  {{- /* The storage pods' anti-affinity could leave no node for this pod. */}}
  {{- $values := pick .Values.storage "nodeSelector" "tolerations" "priorityClassName" "env" "podLabels" }}
  {{- $_ := set $values "affinity" (pick $pod.spec.affinity "nodeAffinity") }}
  {{- $context := dict "Chart" .Chart "Release" .Release "Values" .Values "podChecksum" $podChecksum }}
  template: {{- include "akv.pod" (list $context "akv.upgradeCheck.pod" $values) | nindent 4 }}
{{- end }}

{{- define "akv.upgradeCheck.pod" -}}
{{- $name := printf "%s-storage" (include "akv.name" .) }}
metadata:
  labels:
    app.kubernetes.io/component: upgrade-check
spec:
  restartPolicy: Never
  securityContext: {{- include "akv.podSecurityContext" .Values.storage.podSecurityContext | nindent 4 }}
  containers:
    - name: check
      {{- include "akv.storage.container" . | nindent 6 }}
      command:
        - python
        - -m
        - controlplane.apps.upgrade_check
        - --installed=$(INSTALLED)
        - --new={{ .podChecksum }}
        {{- range until (int .Values.storage.replicas) }}
        - http://{{ $name }}-{{ . }}.{{ $name }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:9559/readyz
        {{- end }}
      env:
        - name: INSTALLED
          valueFrom:
            configMapKeyRef: {name: {{ $name }}-checksums, key: pod, optional: true}
      resources:
        requests: {cpu: 10m}
        limits: {cpu: 500m, memory: 128Mi}
    {{- /* The storage and the gateways may have different images, and allowPlainTcp reaches both. */}}
    {{- if .Values.allowPlainTcp }}
    {{- $images := dict "storage" .Values.storage.image }}
    {{- $_ := set $images "gateway" (ternary dict .Values.server.image (empty (include "akv.gateway.perNode" .))) }}
    {{- range $workload, $image := $images }}
    - name: {{ $workload }}-image
      {{- include "akv.container" (list $ $image) | nindent 6 }}
      securityContext: {{- toYaml ($.Values.storage.securityContext | default dict) | nindent 8 }}
      command:
        - sh
        - -c
        - |
          akv serve --allow-plain-tcp --help >/dev/null && exit
          echo "upgrade refused: the {{ $workload }} image would reject allowPlainTcp. Set that value together with" \
            "the new release's image.tag, and its storage.image.tag and server.image.tag if they are set. Nothing was changed."
          exit 1
      resources:
        requests: {cpu: 10m}
        limits: {cpu: 500m, memory: 256Mi}
    {{- end }}
    {{- end }}
{{- end }}
