# One vLLM on two nodes. It uses the gateways of the akv release `akv` in the namespace `akv`.
# See docs/guide/kubernetes.md.
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  name: vllm
spec:
  replicas: 1
  leaderWorkerTemplate:
    size: 2
    # Without a leaderTemplate, the leader also uses workerTemplate. Every pod needs the socket and the
    # client.
    workerTemplate:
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
          - name: vllm
            image: vllm/vllm-openai:v0.36.0
            command:
              - sh
              - -ec
              - |
                [ "$LWS_WORKER_INDEX" = 0 ] || set -- "$@" --headless
                exec /opt/akv/python/akv-run vllm serve "$@" \
                  --distributed-executor-backend mp --pipeline-parallel-size "$LWS_GROUP_SIZE" \
                  --nnodes "$LWS_GROUP_SIZE" --node-rank "$LWS_WORKER_INDEX" --master-addr "$LWS_LEADER_ADDRESS"
              - sh
            args: [HuggingFaceTB/SmolLM2-135M-Instruct]
            resources:
              limits: {nvidia.com/gpu: 1, memory: 16Gi}
            volumeMounts:
              - {name: akv-socket, mountPath: /run/akv, readOnly: true}
              - {name: akv-client, mountPath: /opt/akv/python, readOnly: true}
              - {name: shm, mountPath: /dev/shm}
        volumes:
          - name: akv-socket
            hostPath: {path: /run/akv-node/akv/akv/socket, type: DirectoryOrCreate}
          - name: akv-client
            emptyDir: {}
          - name: shm
            emptyDir: {medium: Memory}
