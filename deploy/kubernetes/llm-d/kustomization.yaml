# A Kustomize component for the model server of an llm-d guide. The model server then uses the DaemonSet of the akv
# release `akv` in the namespace `akv`. See docs/guide/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Deployment, labelSelector: llm-d.ai/role=decode}
    patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: decode
      spec:
        template:
          spec:
            initContainers:
              - name: akv-client
                image: registry.example.com/akv:0.1.0
                command: [python, -m, akv_client, --write-folder, /out]
                resources:
                  limits: {cpu: 100m, memory: 128Mi}
                volumeMounts:
                  - {name: akv-client, mountPath: /out}
            containers:
              # The patch keeps the image, arguments and memory limit of the llm-d guide.
              - name: modelserver
                command: [/opt/akv/python/akv-run, vllm, serve]
                volumeMounts:
                  - {name: akv-socket, mountPath: /run/akv, readOnly: true}
                  - {name: akv-client, mountPath: /opt/akv/python, readOnly: true}
            volumes:
              - name: akv-socket
                hostPath: {path: /run/akv-node/akv/akv/socket, type: DirectoryOrCreate}
              - name: akv-client
                emptyDir: {}
