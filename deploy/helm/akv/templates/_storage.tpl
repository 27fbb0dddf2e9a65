{{- define "akv.storage.selectorLabels" -}}
{{ include "akv.selectorLabels" . }}
app.kubernetes.io/component: storage
{{- end }}

{{- define "akv.storage.metadata" -}}
name: {{ include "akv.name" . }}-storage
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "akv.labels" . | nindent 2 }}
{{- end }}

{{/* Fields of a storage pod's containers other than the cards. */}}
{{- define "akv.storage.container" -}}
{{ include "akv.container" (list . .Values.storage.image) }}
securityContext: {{- toYaml (.Values.storage.securityContext | default dict) | nindent 2 }}
{{- end }}

{{- define "akv.card.securityContext" -}}
{{- $context := deepCopy (.Values.storage.securityContext | default dict) }}
{{- if ne .Values.profile "tcp" }}
{{- $context = mergeOverwrite $context (dict "runAsUser" 0 "runAsNonRoot" false) }}
{{- if .Values.rdma.resource }}
{{- $_ := set $context "capabilities" (dict "drop" (list "ALL") "add" (list "IPC_LOCK" "SETUID")) }}
{{- else }}
{{- /* Only a privileged container may open devices from a host mount. */}}
{{- $context = set (omit $context "capabilities" "allowPrivilegeEscalation") "privileged" true }}
{{- end }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/*
The prefix of the cards' command. RDMA needs IPC_LOCK, which Kubernetes grants only to root.
setpriv keeps that capability and switches to the pod's user, so that the card's files have the same owner in
every profile.
*/}}
{{- define "akv.card.launcher" -}}
{{- if ne .Values.profile "tcp" }}
{{- $user := dig "runAsUser" (.Values.storage.podSecurityContext).runAsUser (.Values.storage.securityContext | default dict) }}
{{- $_ := required "cards on RDMA need storage.securityContext.runAsUser; set it to the owner of their volumes" $user -}}
- setpriv
- --reuid={{ int64 $user }}
- --inh-caps=+ipc_lock
- --ambient-caps=+ipc_lock
- --no-new-privs
{{- end }}
{{- end }}

{{- define "akv.storage.podEnv" -}}
- name: POD_NAME
  valueFrom:
    fieldRef: {fieldPath: metadata.name}
- name: POD_IP
  valueFrom:
    fieldRef: {fieldPath: status.podIP}
{{- end }}

{{/* Mounts the DH-HMAC-CHAP key without the rest of the state volume, which includes the CA's key. */}}
{{- define "akv.storage.keyMount" -}}
mountPath: /etc/akv/dhchap
{{- if .Values.dhchap.existingSecret }}
name: dhchap
{{- else }}
name: state
subPath: dhchap
{{- end }}
{{- end }}

{{/*
Before a pod stops, the cluster container's preStop hook drains the cards. The kubelet runs all hooks concurrently
and stops each container when its own hook exits, so the other containers' hooks wait for the drain.

The kubelet also runs the hook of a single container that fails its liveness probe, which needs no drain. The
hooks therefore detect each other through locks on these two empty directories, and a hook that finds no
counterpart within 5 s exits. A hook that crashes releases its lock.
*/}}
{{- define "akv.storage.hookMounts" -}}
- {name: draining, mountPath: /run/prestop/draining, readOnly: true}
- {name: waiting, mountPath: /run/prestop/waiting, readOnly: true}
{{- end }}

{{/* The timeout of a preStop hook, in seconds: the drain, plus time for clustercli's startup and last call. */}}
{{- define "akv.storage.hookSeconds" -}}
{{ if .Values.storage.drainSeconds }}{{ add .Values.storage.drainSeconds 30 }}{{ else }}0{{ end }}
{{- end }}

{{- define "akv.storage.drainHook" -}}
{{- if .Values.storage.drainSeconds -}}
lifecycle:
  preStop:
    exec:
      command:
        - sh
        - -c
        - |
          exec 9</run/prestop/draining
          flock --exclusive --wait 5 9
          for _ in $(seq 25); do
            if ! flock --exclusive --nonblock /run/prestop/waiting true; then
              exec timeout {{ include "akv.storage.hookSeconds" . }} clustercli drain_host --seconds {{ int .Values.storage.drainSeconds }}
            fi
            sleep 0.2
          done
{{- end }}
{{- end }}

{{- define "akv.storage.waitHook" -}}
{{- if .Values.storage.drainSeconds -}}
lifecycle:
  preStop:
    exec:
      command:
        - sh
        - -c
        - |
          exec 9</run/prestop/waiting
          flock --shared --wait 5 9
          for _ in $(seq 25); do
            if ! flock --shared --nonblock /run/prestop/draining true; then
              exec flock --shared --wait {{ include "akv.storage.hookSeconds" . }} /run/prestop/draining true
            fi
            sleep 0.2
          done
{{- end }}
{{- end }}

{{- define "akv.storage.clusterService" -}}
{{- $name := printf "%s-storage" (include "akv.name" .) -}}
- name: cluster
  {{- include "akv.storage.container" . | nindent 2 }}
  command: [awide-cluster, --config-dir, /var/lib/akv]
  env:
    {{- include "akv.storage.podEnv" . | nindent 4 }}
    - {name: AWC_STATEFULSET, value: {{ $name }}}
    - {name: AWC_HOST, value: $(POD_NAME)}
    - {name: AWC_ADDRESS, value: $(POD_NAME).{{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}}
    - {name: AWC_LISTEN_ADDRESS, value: $(POD_IP)}
    - {name: AWC_PROBES, value: "[::]:9559"}
    - {name: AWC_ETCD_CLIENT_PORT, value: {{ quote .Values.storage.etcd.clientPort }}}
    - {name: AWC_ETCD_PEER_PORT, value: {{ quote .Values.storage.etcd.peerPort }}}
    - {name: AWC_STATE_DIR, value: /var/lib/akv/state}
    - {name: AWC_DATA_DIR, value: /var/lib/akv/etcd}
    - {name: AWC_LOG_DIR, value: /var/lib/akv/log}
    - {name: AWC_MONITORING_DIR, value: /tmp}
    - {name: AWC_DHCHAP_SECRET_FILE, value: /etc/akv/dhchap/key}
    {{- if .Values.allowPlainTcp }}
    - {name: AWC_ALLOW_PLAIN_TCP, value: "true"}
    {{- end }}
    - {name: AWC_CARD_LIMIT, value: "64"}
    - {name: AWC_METRICS, value: exporters}
    - {name: AWC_EXPORTER_TLS, value: "1"}
    - {name: AWC_EXPORTER_TLS_DIR, value: /run/akv-exporter}
    - {name: AWC_PING_PORT, value: "0"}
    {{- /* 50 strikes take five minutes, so an etcd voter is not removed while its pod is being replaced. */}}
    - {name: BAD_MEMBER_STRIKES, value: "50"}
  ports:
    - {name: api, containerPort: 5000}
    - {name: etcd-client, containerPort: {{ .Values.storage.etcd.clientPort }}}
    - {name: etcd-peer, containerPort: {{ .Values.storage.etcd.peerPort }}}
    - {name: probes, containerPort: 9559}
  startupProbe:
    httpGet: {path: /livez, port: probes}
    periodSeconds: 2
    timeoutSeconds: 5
    failureThreshold: 150
  livenessProbe:
    httpGet: {path: /livez, port: probes}
    timeoutSeconds: 5
    failureThreshold: 6
    terminationGracePeriodSeconds: 30  # kill a hung process without waiting for the drain period
  {{- /*
  Rolling updates and evictions wait for this probe before they stop the next pod. So etcd keeps its quorum, and
  the next pod can drain to this pod's cards.
  */}}
  readinessProbe:
    httpGet: {path: /readyz, port: probes}
    periodSeconds: 2
    timeoutSeconds: 5
  resources: {{- include "akv.resources" (list .Values.storage.cluster.resources 256 1024) | nindent 4 }}
  {{- include "akv.storage.drainHook" . | nindent 2 }}
  volumeMounts:
    {{- include "akv.storage.hookMounts" . | nindent 4 }}
    - {name: state, mountPath: /var/lib/akv}
    - {name: cards, mountPath: /run/akv}
    - {name: exporter-tls, mountPath: /run/akv-exporter}
    - {name: admin, mountPath: /run/awide-cluster}
    - {name: tmp, mountPath: /tmp}
    - {{- include "akv.storage.keyMount" . | nindent 6 }}
    {{- include "akv.apiAccess.mount" . | nindent 4 }}
{{- end }}

{{/* The container in which `akv serve` runs the pod's cards. */}}
{{- define "akv.storage.cards" -}}
{{- $storage := .Values.storage }}
{{- $drives := until (int $storage.drivesPerHost) }}
{{- $rdma := ne .Values.profile "tcp" }}
{{- $block := eq $storage.persistence.volumeMode "Block" -}}
- name: cards
  {{- include "akv.container" (list . $storage.image) | nindent 2 }}
  securityContext: {{- include "akv.card.securityContext" . | nindent 4 }}
  {{- /* The command waits for the key, because on a new volume the cluster service must write the key first. */}}
  command:
    {{- include "akv.card.launcher" . | nindent 4 }}
    - sh
    - -c
    - |
      trap exit TERM
      until [ -s "$AWC_DHCHAP_SECRET_FILE" ]; do sleep 1; done
      {{- if $rdma }}
      for address in $(python -m controlplane.apps.rdma_addresses {{ join " " $storage.card.rdmaInterfaces }}); do
        set -- "$@" "--card-address=rdma://$address"
      done
      {{- end }}
      # The other containers read the cards' records in /run/akv.
      ln -sfn /run/akv/cards /var/lib/akv/cards
      exec akv serve "$@"
    - cards
  args:
    - --dir=/var/lib/akv
    - --cluster-dir=/var/lib/akv
    - --card-address=$(POD_IP)
    - --metrics=[::]:7892
    - --serial-seed={{ .Release.Namespace }}/$(POD_NAME)
    - --capacity={{ int64 $storage.capacityGiB }}G
    - --drives-per-card={{ $storage.drivesPerCard }}
    {{- with $storage.dwpd }}
    - --dwpd={{ . }}
    {{- end }}
    {{- include "akv.serve.releaseOptions" . | nindent 4 }}
    {{- with $storage.card.extraArgs }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- range $drives }}
    - {{ ternary "/dev" "/data" $block }}/drive-{{ . }}
    {{- end }}
  env:
    {{- include "akv.storage.podEnv" . | nindent 4 }}
    - {name: AWC_DHCHAP_SECRET_FILE, value: /etc/akv/dhchap/key}
  ports:
    - {name: metrics, containerPort: 7892}
  {{- /* A card may wait five minutes for a drive, and a large card needs minutes to rebuild its index. */}}
  startupProbe:
    httpGet: {path: /readyz, port: metrics}
    periodSeconds: 2
    timeoutSeconds: 5
    failureThreshold: 900
  livenessProbe:
    httpGet: {path: /livez, port: metrics}
    timeoutSeconds: 5
    failureThreshold: 18
    terminationGracePeriodSeconds: 30
  {{- $driveGiB := include "akv.serve.driveGiB" (list $storage.card.extraArgs $storage.capacityGiB) }}
  {{- $capacityGiB := mul $storage.drivesPerHost $driveGiB }}
  {{- $resources := include "akv.serve.resources" (list $ $storage.card.resources $capacityGiB 0) | fromYaml }}
  {{- if and $rdma .Values.rdma.resource }}
  {{- $_ := merge $resources.limits (dict .Values.rdma.resource 1) }}
  {{- end }}
  resources: {{- toYaml $resources | nindent 4 }}
  {{- include "akv.storage.waitHook" . | nindent 2 }}
  volumeMounts:
    {{- include "akv.storage.hookMounts" . | nindent 4 }}
    {{- if and $rdma (not .Values.rdma.resource) }}
    - {name: infiniband, mountPath: /dev/infiniband}
    {{- end }}
    - {name: state, mountPath: /var/lib/akv, subPath: serve}
    - {name: cards, mountPath: /run/akv}
    - {{- include "akv.storage.keyMount" . | nindent 6 }}
      readOnly: true
    {{- if not $block }}
    {{- range $drives }}
    - {name: drive-{{ . }}, mountPath: /data/drive-{{ . }}}
    {{- end }}
    {{- else }}
  volumeDevices:
    {{- range $drives }}
    - {name: drive-{{ . }}, devicePath: /dev/drive-{{ . }}}
    {{- end }}
    {{- end }}
{{- end }}

{{- define "akv.storage.exporter" -}}
- name: exporter
  {{- include "akv.storage.container" . | nindent 2 }}
  command: [akv-exporter, card, "--listen=$(POD_IP),7891", --tls-dir=/run/akv-exporter]
  env: {{- include "akv.storage.podEnv" . | nindent 4 }}
  ports:
    - {name: exporter, containerPort: 7891}
  resources: {{- include "akv.resources" (list .Values.storage.exporter.resources 96 256) | nindent 4 }}
  {{- include "akv.storage.waitHook" . | nindent 2 }}
  volumeMounts:
    {{- include "akv.storage.hookMounts" . | nindent 4 }}
    - {name: exporter-tls, mountPath: /run/akv-exporter, readOnly: true}
    - {name: cards, mountPath: /run/akv, readOnly: true}
{{- end }}

{{/*
A volume claim template. Takes (list NAME CLASS MODE SIZE). If `kind` were omitted, the API server would add it,
and Argo CD would report a difference.
*/}}
{{- define "akv.storage.claim" -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata:
    name: {{ index . 0 }}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with index . 1 }}
    storageClassName: {{ quote . }}
    {{- end }}
    volumeMode: {{ index . 2 }}
    resources:
      requests: {storage: {{ index . 3 }}}
{{- end }}
