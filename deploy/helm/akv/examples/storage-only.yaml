# A card cluster on raw drives, for the releases of two other namespaces.
engine:
  enabled: false
storage:
  enabled: true
  drivesPerHost: 2
  capacityGiB: 1700
  persistence:
    storageClassName: local-nvme
    volumeMode: Block
    stateStorageClassName: standard
  # Kubernetes applies no fsGroup to a block device, which on most nodes belongs to the group `disk`.
  podSecurityContext:
    supplementalGroups: [6]
  allowedNamespaces: [team-a, team-b]
  networkPolicy:
    enabled: true
