# Values for vLLM's production-stack chart. They use the DaemonSet of the akv release `akv` in the namespace `akv`.
# See docs/guide/kubernetes.md.
routerSpec:
  # Requests with the same value in this header reach the same engine, and so the same node's drives.
  routingLogic: session
  sessionKey: x-session-id
servingEngineSpec:
  modelSpec:
    - name: smol
      repository: vllm/vllm-openai
      tag: v0.36.0
      modelURL: HuggingFaceTB/SmolLM2-135M-Instruct
      replicaCount: 2
      requestCPU: 4
      requestMemory: 16Gi
      limitMemory: 16Gi
      requestGPU: 1
      vllmConfig:
        enablePrefixCaching: true
        # The production-stack chart's command cannot be changed, so pass the flags that akv-run would add.
        extraArgs:
          - --shutdown-timeout
          - "20"
          - --kv-transfer-config
          - '{"kv_connector": "OffloadingConnector", "kv_connector_module_path": "akv_client.vllm", "kv_role": "kv_both"}'
      env:
        - {name: PYTHONPATH, value: /opt/akv/python}
      initContainer:
        name: akv-client
        image: registry.example.com/akv:0.1.0
        command: [python, -m, akv_client, --write-folder, /out]
        resources:
          limits: {cpu: 100m, memory: 128Mi}
        extraVolumeMounts:
          - {name: akv-client, mountPath: /out}
      extraVolumes:
        - name: akv-socket
          hostPath: {path: /run/akv-node/akv/akv/socket, type: DirectoryOrCreate}
        - name: akv-client
          emptyDir: {}
      extraVolumeMounts:
        - {name: akv-socket, mountPath: /run/akv, readOnly: true}
        - {name: akv-client, mountPath: /opt/akv/python, readOnly: true}
