# See docs/deploy/kubernetes.md.
# Choose one source of cards: server.drives, storage.enabled, cluster.release, cluster.hosts or storageDevices.
# The containers of `storage`, `gateway` and `engine` also take env, envFrom, lifecycle, resizePolicy and volumeMounts.
# The chart computes the memory of its own containers; see docs/deploy/kubernetes-production.md.

# The image from `make images`. It is not published, so push it to your own registry.
image:
  repository: localhost/akv
  tag: ""  # defaults to the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []
clusterDomain: cluster.local  # of Kubernetes DNS

# `akv serve` on each node, which caches the blocks of the node's engines on the node's own drives.
# Of the section `gateway`, only config, namespaceSecrets and control.port apply to these pods.
server:
  # Existing directories, such as /mnt/nvme, or blank devices, such as /dev/disk/by-path/pci-0000:5e:00.0-nvme-1.
  drives: []
  capacityGiB: 0  # of each drive; 0 takes all of a device, and half of a directory's free space
  extraArgs: []  # for `akv serve`, such as --dwpd=1
  # Overrides keys of `image`, so that the servers can be upgraded without replacing the release's engines.
  image: {}
  resources:
    requests: {cpu: "1"}
  podAnnotations: {}
  podLabels: {}
  # Further fields of the pod. Add a nodeSelector for the nodes that have the drives.
  podSpec:
    automountServiceAccountToken: false
    enableServiceLinks: false
    terminationGracePeriodSeconds: 60
    tolerations: [{operator: Exists}]
  # With devices, the container of `akv serve` is privileged instead.
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}
    seccompProfile: {type: RuntimeDefault}  # one that allows io_uring saves CPU; see docs/deploy/kubernetes.md

# tcp: non-root, within the `restricted` Pod Security level.
# rdma: kv-nvme with RDMA devices. The gateway runs as root.
# spdk: kv-spdk in a privileged dataplane, with RDMA devices, the host's IPC and hugepages.
# With rdma and spdk, the cards of `storage` listen on RDMA too.
profile: tcp
rdma:  # for the profiles rdma and spdk
  # A device plugin's resource, such as rdma/hca_shared. Without it, privileged containers mount /dev/infiniband.
  resource: ""
  hostNetwork: true  # turn it off if the pods get RDMA interfaces of their own
spdk:
  hugepagesGiB: 3  # in 2 MiB pages, for the clients' part of shared_memory_size

# A card cluster in this release. Each pod is a storage host: the cluster service, etcd and software cards.
storage:
  enabled: false
  replicas: 3  # before lowering it, see "Scale the storage" in docs/runbooks/kubernetes.md
  drainSeconds: 120  # time for the dialogs in use to leave a pod before it stops; 0 stops it at once
  dwpd: 3  # drive writes per day that the volumes are rated for; see docs/operate/endurance.md
  # To change these three later, see docs/runbooks/kubernetes.md.
  drivesPerHost: 1  # volumes of each pod
  drivesPerCard: 8  # the most that one card stripes over; more form several cards of equal width
  capacityGiB: 512  # of each drive; holds 14 Llama-70B prompts of 100,000 tokens
  persistence:
    storageClassName: ""
    volumeMode: Filesystem  # or Block
    stateStorageClassName: ""  # for the 5 GiB of etcd and the keys; defaults to storageClassName
  # Namespaces whose releases may use this cluster. Every service account there can read gateway credentials.
  allowedNamespaces: []
  # Overrides keys of `image`, so that the storage can be upgraded without replacing the engines.
  image: {}
  cluster:
    env: []  # see docs/reference/settings.md
    resources:
      requests: {cpu: 100m}
  card:
    # For `akv-softcard serve`. Adding --direct empties existing cards; see docs/deploy/kubernetes-production.md.
    extraArgs: []
    rdmaInterfaces: []  # such as [ens1f0]; defaults to every interface with an RDMA device
    resources:
      requests: {cpu: 500m}
  exporter:
    resources:
      requests: {cpu: 10m}
  # On the host's network, these must differ from those of Kubernetes' own etcd. Set them only at the installation.
  etcd: {clientPort: 2379, peerPort: 2380}
  podSpec: {}  # further fields of the pod, such as runtimeClassName or dnsConfig
  initContainers: []
  extraContainers: []
  volumes: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # Without a podAntiAffinity of your own, the pods prefer different nodes.
  affinity: {}
  # A constraint without a labelSelector applies to the storage pods.
  topologySpreadConstraints:
    - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  # Admits only storage pods, and the gateways of this and the allowed namespaces.
  networkPolicy:
    enabled: false
    extraGateways: []  # NetworkPolicy peers, such as an ipBlock of the nodes for gateways on the host's network
  podAnnotations: {}
  podLabels: {}
  podSecurityContext:
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch  # Always would make the private keys group-writable
    seccompProfile: {type: RuntimeDefault}
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}

# A card cluster outside this release.
cluster:
  release: ""  # a release with storage.enabled
  namespace: ""  # of that release; defaults to this one's
  hosts: []  # storage hosts outside Kubernetes, tried in order
  tlsSecret: ""  # for `hosts`: a Secret with ca.pem, cert.pem and key.pem, which all replicas share

# A fixed list of cards, in the format of `storage_devices` in gateway.yaml.
storageDevices: []

dhchap:
  # Secret with the cards' DH-HMAC-CHAP key (DHHC-1:...) under `key`. Without it, the storage pods generate one.
  existingSecret: ""

gateway:
  # sidecar: in each engine's pod. daemonset: one for all engines of a node. See docs/deploy/kubernetes-gateways.md.
  mode: sidecar
  daemonset:
    podAnnotations: {}
    podLabels: {}
    # Further fields of the pod. Add a nodeSelector that covers every node with an engine.
    podSpec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations: [{operator: Exists}]
  # Further keys of gateway.yaml; see docs/operate/gateway.md. Quote an octal client_socket_mode: "0660".
  config:
    thread_pool_size: auto  # up to 32, for the node's links. A number lowers the memory request
    core_list: auto
    shared_memory_size: 2147483648  # 256 MiB per client process; see docs/deploy/plan.md
  namespaceSecrets: ""  # Secret with the `namespace_secrets` file under `secrets.yaml`
  volumes: []  # for the volumeMounts of these two containers
  control:
    port: 9557  # metrics and probes
    env: []
    resources:
      requests: {cpu: 50m}
  dataplane:
    port: 9558  # probes
    env: []
    resources:
      requests: {cpu: "1"}
  # Also applies to the init containers.
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}
    seccompProfile: {type: RuntimeDefault}

engine:
  # With false, or with server.drives and no image, the chart renders a patch for a Deployment of your own.
  enabled: true
  name: engine  # of the container
  # Copy the client from the akv image to /opt/akv/python. Turn it off if the engine's image has akv-client.
  injectClient: true
  clientImage: ""  # REPOSITORY:TAG of an earlier release, whose client fits an older engine; defaults to `image`
  image: ""
  imagePullPolicy: IfNotPresent
  # The default command serves the model with vLLM, or with SGLang if the image's name has "sglang".
  # `command` replaces it, and `args` follow either. The chart attaches akv to `vllm serve` and `sglang serve`, and to
  # their `python -m` forms. In a script, write /opt/akv/python/akv-run before them.
  model: ""
  connector: {}  # options from docs/vllm.md or docs/sglang.md, such as {namespace: llama-70b}
  command: []
  args: []
  env: []
  port: 8000
  ports: []  # besides `port`
  resources: {}  # limits.memory needs 512 MiB per GPU for akv's staging buffers, plus any --kv-offloading-size
  volumeMounts: []  # to keep models and compiled kernels, mount a volume at /home/vllm/.cache
  startupProbe:
    httpGet: {path: /health, port: http}
    periodSeconds: 5
    timeoutSeconds: 5
    failureThreshold: 360
  readinessProbe:
    httpGet: {path: /health, port: http}
    timeoutSeconds: 5
  livenessProbe:
    httpGet: {path: /health, port: http}
    timeoutSeconds: 5
    failureThreshold: 6
  securityContext:
    runAsNonRoot: true
    runAsUser: 2000  # the user `vllm` of the official image
    runAsGroup: 0
    allowPrivilegeEscalation: false
    capabilities: {drop: [ALL]}
    seccompProfile: {type: RuntimeDefault}

# The engine's Deployment and Service.
replicas: 1
strategy: {}
service:
  type: ClusterIP
  port: 8000
  annotations: {}
  labels: {}
  # It also takes nodePort, and fields such as clusterIP, sessionAffinity and loadBalancerSourceRanges.
podAnnotations: {}
podLabels: {}
# fsGroup lets the engine open the gateway's socket, and the gateway read its Secrets.
# To leave users and groups to the platform, see examples/openshift.yaml.
podSecurityContext:
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
# Further fields of the pod, such as nodeSelector, tolerations, runtimeClassName or hostAliases.
podSpec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  terminationGracePeriodSeconds: 60  # the engine stops first; then the dataplane needs up to 10 s
initContainers: []
extraContainers: []
volumes: []

monitoring:
  # These two need the Prometheus Operator.
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # The rules and the dashboard cover all releases, so enable them in only one.
  prometheusRule:
    enabled: false
    labels: {}
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}
