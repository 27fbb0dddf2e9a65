# Software cards, and a patch for a Deployment of your own whose engine container is named `vllm`.
engine:
  enabled: false
  name: vllm
softcards:
  enabled: true
