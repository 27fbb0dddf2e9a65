# Like storage-pods.yaml, but OpenShift's `restricted-v2` assigns the user and the fsGroup. A null removes a default.
replicas: 2
podSecurityContext: {fsGroup: null}
engine:
  image: vllm/vllm-openai:v0.36.0
  model: HuggingFaceTB/SmolLM2-135M-Instruct
  envFrom:
    - secretRef: {name: hugging-face, optional: true}  # with HF_TOKEN
  lifecycle:
    preStop:
      exec: {command: [sleep, "10"]}  # until the router has dropped this pod
  resources:
    limits: {nvidia.com/gpu: 1, memory: 16Gi}
  securityContext: {runAsUser: null, runAsGroup: null}
gateway:
  securityContext: {runAsUser: null, runAsGroup: null}
storage:
  enabled: true
  podSecurityContext: {fsGroup: null}
  securityContext: {runAsUser: null, runAsGroup: null}
