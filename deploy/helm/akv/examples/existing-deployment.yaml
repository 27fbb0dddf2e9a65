# One storage pod, and a patch for a Deployment of your own whose engine container is named `vllm`.
engine:
  enabled: false
  name: vllm
  # To start it through akv-run, repeat its command or its image's entrypoint:
  # command: [vllm, serve]
storage:
  enabled: true
  replicas: 1
