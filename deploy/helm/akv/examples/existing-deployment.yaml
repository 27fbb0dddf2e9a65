# One storage pod, and a patch for a Deployment of your own whose engine container is named `vllm`.
engine:
  enabled: false
  name: vllm
storage:
  enabled: true
  replicas: 1
