{{- if .Values.storage.enabled }}
{{- $storage := .Values.storage }}
{{- $persistence := $storage.persistence }}
{{- $selector := dict "matchLabels" (include "akv.storage.selectorLabels" . | fromYaml) }}
{{- if gt (mul $storage.replicas (divf $storage.drivesPerHost $storage.drivesPerCard | ceil)) 64 }}
{{- fail "a cluster has at most 64 cards; lower storage.replicas or storage.drivesPerHost, or raise storage.drivesPerCard" }}
{{- end }}
{{- $ports := list 5000 5001 7891 7892 9559 (int $storage.etcd.clientPort) (int $storage.etcd.peerPort) }}
{{- range until (int $storage.drivesPerHost) }}
{{- $ports = append $ports (add 4420 . | int) }}
{{- end }}
{{- if ne (len $ports) (len (uniq $ports)) }}
{{- fail "a port in storage.etcd is already used in the storage pods; choose another" }}
{{- end }}
apiVersion: v1
kind: Service
metadata: {{- include "akv.storage.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # The pods must resolve each other's names before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- toYaml $selector.matchLabels | nindent 4 }}
  ports:
    - {name: api, port: 5000}
    - {name: etcd-client, port: {{ $storage.etcd.clientPort }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "akv.storage.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: {{- toYaml $selector | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "akv.storage.metadata" . | nindent 2 }}
spec:
  serviceName: {{ include "akv.name" . }}-storage
  replicas: {{ $storage.replicas }}
  podManagementPolicy: Parallel
  selector: {{- toYaml $selector | nindent 4 }}
  {{- with $storage.updateStrategy }}
  updateStrategy: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- $affinity := $storage.affinity | default .Values.affinity | default dict | deepCopy }}
  {{- if not (hasKey $affinity "podAntiAffinity") }}
  {{- $term := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector) }}
  {{- $_ := set $affinity "podAntiAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
  {{- end }}
  template: {{- include "akv.pod" (list . "akv.storage.pod" (set (deepCopy $storage) "affinity" $affinity)) | nindent 4 }}
  volumeClaimTemplates:
    {{- $stateClass := $persistence.stateStorageClassName | default $persistence.storageClassName }}
    {{- include "akv.storage.claim" (list "state" $stateClass "Filesystem" "5Gi") | nindent 4 }}
    {{- $sizeMiB := mul $storage.capacityGiB 1024 }}
    {{- if eq $persistence.volumeMode "Filesystem" }}
    {{- /* Add space for the file system's metadata and reserved blocks. */}}
    {{- $sizeMiB = add $sizeMiB (div $sizeMiB 10) 64 }}
    {{- end }}
    {{- range until (int $storage.drivesPerHost) }}
    {{- $claim := list (printf "drive-%d" .) $persistence.storageClassName $persistence.volumeMode (printf "%dMi" $sizeMiB) }}
    {{- include "akv.storage.claim" $claim | nindent 4 }}
    {{- end }}
{{- end }}

{{- define "akv.storage.pod" -}}
{{- $storage := .Values.storage }}
{{- $selector := dict "matchLabels" (include "akv.storage.selectorLabels" . | fromYaml) }}
metadata:
  labels:
    app.kubernetes.io/component: storage
  annotations:
    kubectl.kubernetes.io/default-container: cluster
spec:
  serviceAccountName: {{ include "akv.name" . }}-storage
  {{- /* The extra 120 s let the cards sync their files after the drain. */}}
  terminationGracePeriodSeconds: {{ add (include "akv.storage.hookSeconds" .) 120 }}
  securityContext: {{- include "akv.podSecurityContext" $storage.podSecurityContext | nindent 4 }}
  {{- include "akv.hostNetwork" . | nindent 2 }}
  {{- with $storage.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- range . }}
    - {{- merge (deepCopy .) (ternary dict (dict "labelSelector" $selector) (hasKey . "labelSelector")) | toYaml | nindent 6 }}
    {{- end }}
  {{- end }}
  containers:
    {{- include "akv.customize" (list (include "akv.storage.clusterService" .) $storage.cluster) | nindent 4 }}
    {{- include "akv.customize" (list (include "akv.storage.cards" .) $storage.card) | nindent 4 }}
    {{- include "akv.customize" (list (include "akv.storage.exporter" .) $storage.exporter) | nindent 4 }}
  volumes:
    - name: cards
      emptyDir: {medium: Memory}
    - name: exporter-tls
      emptyDir: {medium: Memory}
    - name: admin
      emptyDir: {medium: Memory}
    - name: draining
      emptyDir: {}
    - name: waiting
      emptyDir: {}
    - name: tmp
      emptyDir: {}
    {{- with .Values.dhchap.existingSecret }}
    - name: dhchap
      secret: {secretName: {{ quote . }}, defaultMode: 0440}
    {{- end }}
    {{- if and (ne .Values.profile "tcp") (not .Values.rdma.resource) }}
    - name: infiniband
      hostPath: {path: /dev/infiniband, type: DirectoryOrCreate}
    {{- end }}
    {{- include "akv.apiAccess.volume" . | nindent 4 }}
{{- end }}
