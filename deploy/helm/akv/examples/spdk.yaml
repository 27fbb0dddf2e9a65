# kv-spdk over RDMA. It needs an image built on a base with SPDK, and a namespace that allows privileged pods.
profile: spdk
engine:
  image: vllm/vllm-openai:v0.36.0
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  resources:
    limits: {nvidia.com/gpu: 1, memory: 16Gi}
cluster:
  hosts: [storage-1, storage-2, witness-1]
  tlsSecret: akv-tls
gateway:
  config:
    shared_memory_size: 10737418240
  dataplane:
    resources:
      requests: {cpu: "5"}
# The pod binds ports on the node's network, so the old pod must stop before its replacement starts.
strategy:
  rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
podSpec:
  # Only needed if DNS does not resolve the cluster hosts.
  hostAliases:
    - {ip: 192.0.2.10, hostnames: [storage-1]}
    - {ip: 192.0.2.11, hostnames: [storage-2]}
    - {ip: 192.0.2.12, hostnames: [witness-1]}
