{{- if .Values.softcards.enabled }}
{{- $cards := .Values.softcards }}
{{- $capacityMiB := int64 $cards.capacityMiB }}
{{- $persistent := $cards.persistence.enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "akv.name" . }}-card
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Gateways find out for themselves whether a card works.
  publishNotReadyAddresses: true
  selector:
    {{- include "akv.selectorLabels" . | nindent 4 }}
    app.kubernetes.io/component: card
  ports:
    - {name: nvme, port: 4420}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "akv.name" . }}-card
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "akv.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "akv.name" . }}-card
  replicas: {{ $cards.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "akv.selectorLabels" . | nindent 6 }}
      app.kubernetes.io/component: card
  template:
    metadata:
      labels:
        {{- include "akv.selectorLabels" . | nindent 8 }}
        app.kubernetes.io/component: card
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $cards.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $cards.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with include "akv.dhchap.initContainers" . }}
      initContainers: {{- . | nindent 8 }}
      {{- end }}
      containers:
        - name: card
          {{- include "akv.container" . | nindent 10 }}
          command: [akv-softcard, serve]
          args:
            - --id=card
            - --serial=card-$(POD_INDEX)
            - --nqn={{ include "akv.softcards.nqnPrefix" . }}:$(POD_INDEX)
            - --listen=$(POD_IP):4420
            - --dhchap-secret-file=/etc/akv/dhchap/key
            - --capacity={{ $capacityMiB }}M
            {{- if $persistent }}
            - --file=/var/lib/akv/card
            {{- end }}
            {{- with $cards.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: POD_INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
          ports:
            - {name: nvme, containerPort: 4420}
          # A large card needs minutes to rebuild its index.
          startupProbe:
            exec: {command: [akv-softcard, ctl, --id=card, stats]}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          livenessProbe:
            exec: {command: [akv-softcard, ctl, --id=card, stats]}
            timeoutSeconds: 5
          {{- /* A persistent card keeps only its index in memory. */}}
          {{- $memoryMiB := add 256 (ternary (div $capacityMiB 450) $capacityMiB $persistent) }}
          resources: {{- include "akv.resources" (list $cards.resources $memoryMiB) | nindent 12 }}
          securityContext: {{- toYaml .Values.gateway.securityContext | nindent 12 }}
          volumeMounts:
            - {name: run, mountPath: /run/akv}
            - {name: akv-dhchap, mountPath: /etc/akv/dhchap, readOnly: true}
            {{- if $persistent }}
            - {name: data, mountPath: /var/lib/akv}
            {{- end }}
      volumes:
        - name: run
          emptyDir: {medium: Memory}
        {{- include "akv.dhchap.volumes" . | nindent 8 }}
  {{- if $persistent }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $cards.persistence.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            # The capacity, plus room for the file system's metadata and reserved blocks.
            storage: {{ add $capacityMiB (div $capacityMiB 10) 64 }}Mi
  {{- end }}
{{- end }}
