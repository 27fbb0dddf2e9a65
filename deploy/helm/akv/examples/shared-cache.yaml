# Two vLLM replicas that share two software cards.
replicas: 2
engine:
  image: vllm/vllm-openai:v0.35.0
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  args: [--enable-prompt-tokens-details]
  resources:
    limits: {nvidia.com/gpu: 1}
softcards:
  enabled: true
