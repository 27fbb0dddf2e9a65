# A KServe service whose engines use the DaemonSet of the akv release `akv` in the namespace `akv`.
# See docs/guide/kubernetes.md.
apiVersion: serving.kserve.io/v1alpha2
kind: LLMInferenceService
metadata:
  name: smol
spec:
  model:
    name: smol
    uri: hf://HuggingFaceTB/SmolLM2-135M-Instruct
  replicas: 2
  router: {gateway: {}, route: {}, scheduler: {}}
  template:
    initContainers:
      - name: akv-client
        image: registry.example.com/akv:0.1.0
        command: [python, -m, akv_client, --write-folder, /out]
        resources:
          limits: {cpu: 100m, memory: 128Mi}
        volumeMounts:
          - {name: akv-client, mountPath: /out}
    containers:
      - name: main
        # The default image of KServe 0.20 has vLLM 0.23, which is too old for akv.
        image: vllm/vllm-openai:v0.26.0
        # KServe forbids this image's default user, root. PyTorch needs $USER for a user without an account.
        securityContext: {runAsUser: 1000}
        env:
          - {name: USER, value: vllm}
          - {name: PYTHONPATH, value: /opt/akv/python}
          # KServe's command cannot be changed, so akv's flags are passed here. A shell evaluates the value,
          # so the JSON needs single quotes.
          - name: VLLM_ADDITIONAL_ARGS
            value: >-
              --shutdown-timeout 20
              --kv-transfer-config
              '{"kv_connector": "OffloadingConnector", "kv_connector_module_path": "akv_client.vllm", "kv_role": "kv_both"}'
        resources:
          limits: {nvidia.com/gpu: 1, memory: 16Gi}
        volumeMounts:
          - {name: akv-socket, mountPath: /run/akv, readOnly: true}
          - {name: akv-client, mountPath: /opt/akv/python, readOnly: true}
    volumes:
      - name: akv-socket
        hostPath: {path: /run/akv-node/akv/akv/socket, type: DirectoryOrCreate}
      - name: akv-client
        emptyDir: {}
