# `helm test` writes and reads a block, through a gateway with the same configuration that the engines use.
apiVersion: v1
kind: Pod
{{- $values := omit (include "akv.engine.podValues" . | fromYaml) "podAnnotations" "podLabels" "initContainers" "extraContainers" "volumes" }}
{{- if include "akv.gateway.perNode" . }}
{{- /* Only the DaemonSet's nodes have a gateway. */}}
{{- $placement := pick .Values.server.podSpec "nodeSelector" "affinity" "tolerations" }}
{{- $values = pick .Values.server "nodeSelector" "affinity" "tolerations" "priorityClassName" }}
{{- $_ := set $values "podSpec" (merge $placement (omit .Values.podSpec "nodeSelector" "affinity" "tolerations")) }}
{{- end }}
{{ include "akv.pod" (list . "akv.test.pod" $values) }}

{{- define "akv.test.pod" -}}
metadata:
  name: {{ include "akv.name" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "akv.labels" . | nindent 4 }}
    {{- /* The label akv-engine is left out, because the engines' anti-affinity could leave no node for this pod. */}}
    {{- if not (include "akv.gateway.perNode" .) }}
    akv-gateway: {{ .Release.Name | quote }}
    {{- end }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  {{- include "akv.engine.podSpec" . | nindent 2 }}
  {{- if include "akv.gateway.perNode" . }}
  tolerations: [{operator: Exists}]
  {{- end }}
  containers:
    - name: test
      {{- include "akv.initContainer" . | nindent 6 }}
      command:
        - python
        - -c
        - |
          import os, sys, time
          import akv_client, yaml

          namespace, secret = "helm-test", None
          {{- if .Values.gateway.namespaceSecrets }}
          # The gateway admits only the namespaces in this file.
          with open("/etc/akv/namespaces/secrets.yaml", "rb") as file:
              secrets = yaml.load(file, yaml.BaseLoader)
          if namespace not in secrets:
              namespace = next(iter(secrets))
          secret = bytes.fromhex(secrets[namespace])
          {{- end }}
          client = akv_client.connect(namespace=namespace, secret=secret)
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
      volumeMounts:
        {{- include "akv.engine.volumeMounts" . | nindent 8 }}
        {{- if .Values.gateway.namespaceSecrets }}
        - {name: test-namespaces, mountPath: /etc/akv/namespaces, readOnly: true}
        {{- end }}
  volumes:
    {{- include "akv.engine.volumes" . | nindent 4 }}
    {{- with .Values.gateway.namespaceSecrets }}
    - name: test-namespaces
      secret: {secretName: {{ quote . }}}
    {{- end }}
{{- end }}
