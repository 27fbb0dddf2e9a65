# Three nodes with eight GPUs each. Every node runs two engines, and a card on two of its own 7.68 TB drives.
# Sized for Llama-70B with an agent request every two seconds; see docs/deploy/kubernetes-production.md.
replicas: 6
# A rolling update must stop an old pod first, because no GPU is free for an additional pod.
strategy:
  rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
engine:
  image: vllm/vllm-openai:v0.36.0
  model: meta-llama/Llama-3.3-70B-Instruct
  # With only one drive per engine, adding vLLM's CPU tier is worthwhile.
  args: [--tensor-parallel-size=4, --kv-offloading-size=128]
  envFrom:
    - secretRef: {name: hugging-face}  # with HF_TOKEN
  resources:
    requests: {cpu: "16"}
    # The CPU tier takes 128 GiB of this memory, and akv's staging buffers 2 GiB.
    limits: {nvidia.com/gpu: 4, memory: 256Gi}
  volumeMounts:
    - {name: models, mountPath: /home/vllm/.cache/huggingface}
volumes:
  - name: models
    persistentVolumeClaim: {claimName: models}  # ReadWriteMany, for 140 GB of weights
tolerations:
  - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
gateway:
  dataplane:
    resources:
      requests: {cpu: "4"}
storage:
  enabled: true
  replicas: 3
  drivesPerHost: 2
  capacityGiB: 7000
  dwpd: 3
  persistence:
    storageClassName: local-nvme
    volumeMode: Block
    stateStorageClassName: standard
  card:
    # Eight threads leave the other cores to the engines.
    extraArgs: [--direct, --file-readers=32, --threads=8]
    resources:
      requests: {cpu: "8"}
  podSecurityContext:
    supplementalGroups: [6]  # `disk`, which owns the devices
  nodeSelector: {nvidia.com/gpu.present: "true"}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {app.kubernetes.io/name: akv, app.kubernetes.io/component: storage}
  networkPolicy:
    enabled: true
