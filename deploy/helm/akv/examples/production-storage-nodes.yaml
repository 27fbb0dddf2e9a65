# Five dedicated nodes with two 7.68 TB drives each, for engines in other releases (see other-namespace.yaml).
# Sized for Llama-70B with one agent request per second; see docs/cluster/kubernetes.md.
engine:
  enabled: false
storage:
  enabled: true
  replicas: 5
  drivesPerHost: 2
  capacityGiB: 7000
  dwpd: 3
  persistence:
    storageClassName: local-nvme
    volumeMode: Block
    stateStorageClassName: standard
  card:
    resources:
      requests: {cpu: "8"}
  podSecurityContext:
    supplementalGroups: [6]  # `disk`, which owns the devices
  nodeSelector: {akv/storage: "true"}
  tolerations:
    - {key: akv/storage, operator: Exists, effect: NoSchedule}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {app.kubernetes.io/name: akv, app.kubernetes.io/component: storage}
  allowedNamespaces: [inference]
  networkPolicy:
    enabled: true
