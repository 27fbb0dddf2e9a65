# A Dynamo graph whose workers use the DaemonSet of the akv release `akv` in the namespace `akv`.
# See docs/guide/kubernetes.md.
apiVersion: nvidia.com/v1beta1
kind: DynamoGraphDeployment
metadata:
  name: smol
spec:
  backendFramework: vllm
  components:
    - name: frontend
      type: frontend
      replicas: 1
      podTemplate:
        spec:
          containers:
            - name: main
              image: registry.example.com/ai-dynamo/vllm-runtime:1.6.1
              command: [python3, -m, dynamo.frontend]
              env:
                - {name: DYN_ROUTER_MODE, value: kv}
                # The routing weight of a block in akv, relative to 1 for a block on the GPU. Keep it with
                # server.share. Use 0 only with storage pods, storage hosts or `placement: spread`.
                - {name: DYN_ROUTER_DISK_CACHE_HIT_WEIGHT, value: "0.7"}
    - name: worker
      type: worker
      replicas: 2
      podTemplate:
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
            - name: main
              image: registry.example.com/ai-dynamo/vllm-runtime:1.6.1
              command: [/opt/akv/python/akv-run, python3, -m, dynamo.vllm]
              args:
                - --model
                - HuggingFaceTB/SmolLM2-135M-Instruct
                - --kv-events-config
                - '{"enable_kv_cache_events": true, "publisher": "zmq", "endpoint": "tcp://*:5557"}'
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
