# Two SGLang replicas that share the GPU nodes' drives.
replicas: 2
engine:
  image: lmsysorg/sglang:v1.0.1
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  # --hicache-size sets SGLang's host memory pool, in GB. By default, the pool is a multiple of the GPU's
  # cache, regardless of the memory limit. For a larger model, raise both the pool size and the limit.
  args: [--hicache-size=16, --max-total-tokens=262144, --enable-cache-report, --enable-metrics]
  resources:
    limits: {nvidia.com/gpu: 1, memory: 32Gi}
server:
  drives: [/mnt/nvme]
  share: true
  nodeSelector: {nvidia.com/gpu.present: "true"}
