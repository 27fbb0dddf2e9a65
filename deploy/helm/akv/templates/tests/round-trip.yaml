# `helm test` writes and reads a block, through a gateway with the same configuration that the engines use.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "akv.name" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "akv.labels" . | nindent 4 }}
    {{- include "akv.engine.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  {{- $spec := mergeOverwrite (include "akv.engine.podSpec" . | fromYaml) .Values.podSpec }}
  {{- if include "akv.gateway.perNode" . }}
  {{- /* Only the DaemonSet's nodes have a gateway. */}}
  {{- $daemonset := ternary .Values.gateway.daemonset .Values.server (empty .Values.server.drives) }}
  {{- $placement := pick $daemonset.podSpec "nodeSelector" "affinity" "tolerations" }}
  {{- $spec = merge $placement (omit $spec "nodeSelector" "affinity" "tolerations") }}
  {{- end }}
  {{- toYaml $spec | nindent 2 }}
  containers:
    - name: test
      {{- include "akv.initContainer" . | nindent 6 }}
      command:
        - python
        - -c
        - |
          import os, sys, time
          import akv_client

          client = akv_client.connect(namespace="helm-test")
          key, value = os.urandom(16).hex(), os.urandom(65536)
          buffer = bytearray(len(value))
          for _ in range(120):
              [stored] = client.put([key], [value])
              [read] = client.get([key], [buffer])
              if read.status is akv_client.Status.OK:
                  sys.exit(0 if buffer == value else "the block came back changed")
              time.sleep(1)
          sys.exit(f"no hit in two minutes (put: {stored.name}, get: {read.status.name}); see the gateway's log")
      env:
        - {name: PYTHONPATH, value: /opt/akv/python}
      volumeMounts: {{- include "akv.engine.volumeMounts" . | nindent 8 }}
  volumes: {{- include "akv.engine.volumes" . | nindent 4 }}
