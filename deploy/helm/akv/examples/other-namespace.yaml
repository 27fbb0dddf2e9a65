# Two vLLM replicas that use the card cluster of the release `akv` in the namespace `kv-cache`.
replicas: 2
engine:
  image: vllm/vllm-openai:v0.36.0
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  resources:
    limits: {nvidia.com/gpu: 1, memory: 16Gi}
cluster:
  release: akv
  namespace: kv-cache
