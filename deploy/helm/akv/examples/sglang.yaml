# Two SGLang replicas that share a card cluster of three storage pods.
replicas: 2
engine:
  image: lmsysorg/sglang:v1.0.1
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  # Without --hicache-size, in GB, the host pool is a multiple of the GPU's cache and ignores the memory limit.
  # Raise both for a larger model.
  args: [--hicache-size=16, --max-total-tokens=262144, --enable-cache-report, --enable-metrics]
  resources:
    limits: {nvidia.com/gpu: 1, memory: 32Gi}
storage:
  enabled: true
