# One storage pod, and a patch for a Deployment of your own whose engine container is named `vllm`.
engine:
  enabled: false
  name: vllm
  # To start the engine through akv-run, repeat the container's command or the image's entrypoint here:
  # command: [vllm, serve]
storage:
  enabled: true
  replicas: 1
