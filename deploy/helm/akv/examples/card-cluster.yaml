# Two vLLM replicas that use storage hosts outside Kubernetes, over NVMe/TCP.
replicas: 2
engine:
  image: vllm/vllm-openai:v0.36.0
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  resources:
    limits: {nvidia.com/gpu: 1, memory: 16Gi}
cluster:
  hosts: [storage-1, storage-2, witness-1]
  tlsSecret: akv-tls
