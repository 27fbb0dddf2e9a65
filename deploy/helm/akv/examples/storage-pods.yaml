# Two vLLM replicas that share a card cluster of three storage pods.
replicas: 2
engine:
  image: vllm/vllm-openai:v0.36.0
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  args: [--enable-prompt-tokens-details]
  resources:
    limits: {nvidia.com/gpu: 1, memory: 16Gi}
storage:
  enabled: true
