# See docs/guide/kubernetes.md.
# Choose one source of cards: server.drives, storage.enabled, cluster.release, cluster.hosts or storageDevices.
# The containers of `server`, `storage`, `gateway` and `engine` take env, envFrom, lifecycle, resizePolicy and volumeMounts.
# The chart computes the memory of its own containers; see docs/guide/kubernetes.md.

# A published chart names the published image. In a clone, run `make images` and push to your own registry.
image:
  repository: localhost/akv
  tag: ""  # defaults to the chart's appVersion
  digest: ""  # sha256:..., which takes precedence over the tag
  pullPolicy: IfNotPresent
imagePullSecrets: []
clusterDomain: cluster.local  # the DNS domain of the Kubernetes cluster
commonLabels: {}  # for every object and pod
# Blocks travel between pods over TLS. With true, they travel over plain TCP, unless a card requires TLS. Set it only
# on a trusted network, for hardware cards without TLS, or during an upgrade from programs without TLS.
allowPlainTcp: false
# Tokens that confirm a change that discards blocks, such as a lower capacity. Each server or storage pod logs its
# own. See "Confirm a change that discards blocks" in docs/guide/kubernetes.md.
discardBlocks: []
# Erase every block within this time, such as 24h, 90m or 7d. Give every release that shares the cards the same value.
# Servers and storage pods remember the limit until it is `off`. A first limit on used drives needs discardBlocks.
maxAge: ""

# Defaults for every pod. To replace one for a workload, set the same key in `server`, `storage` or `engine`.
# A workload's `env` is merged by name instead. Each of these sections also takes `initContainers`.
nodeSelector: {}
tolerations: []  # without any, the DaemonSets tolerate every taint
affinity: {}
priorityClassName: ""
env: []

# `akv serve` on each node, which caches the blocks of the node's engines on the node's own drives. With
# gateway.mode=daemonset and another source of cards, the same pods run only a gateway.
# Of the section `gateway`, only config, namespaceSecrets and control.port apply to these pods.
server:
  # Existing directories, such as /mnt/nvme, or blank devices, such as /dev/disk/by-path/pci-0000:5e:00.0-nvme-1.
  # An init container mounts their common directory as root, so keep them below one directory such as /mnt/disks.
  drives: []
  # Space to use on each drive. 0 uses a whole device or up to half of a directory's free space, and never the
  # system disk. The memory request and limit follow this value, and assume 4 TiB per drive for 0.
  capacityGiB: 0
  # Lets every node restore the blocks on the other nodes' drives. Also see gateway.config.placement.
  share: false
  # For `share`: a Secret with at least 32 random characters under `secret`. If empty, Helm generates one. Set
  # it with Argo CD or `helm template`, which would generate another secret each time.
  existingSecret: ""
  # For `share`: allows connections only between the servers, and to their metrics.
  networkPolicy:
    enabled: false
  extraArgs: []  # for `akv serve`, such as --dwpd=1
  # Overrides keys of `image`, so that the servers can be upgraded without replacing the release's engines.
  image: {}
  resources:
    requests: {cpu: "1"}
  env: []
  envFrom: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  podSpec: {}  # further fields of the pod, such as runtimeClassName or dnsConfig
  initContainers: []
  extraContainers: []
  volumes: []
  # A node that is down counts as unavailable, so a value of 1 would stop every upgrade at that node.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 2}
  # If `drives` includes a block device, the `akv serve` container ignores this context and runs privileged.
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}
    seccompProfile: {type: RuntimeDefault}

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
  hugepagesGiB: 3  # 2 MiB hugepages that back the clients' shared memory, up to shared_memory_size

# A card cluster in this release. Each pod is a storage host: the cluster service, etcd and software cards.
storage:
  enabled: false
  replicas: 3  # before lowering it, see "Scale the storage" in docs/cluster/kubernetes.md
  drainSeconds: 120  # time to move active dialogs to other pods before a pod stops; 0 disables the drain
  dwpd: 3  # drive writes per day that the volumes are rated for; see docs/guide/storage.md#limit-the-wear
  # To change the next three values after the installation, see docs/cluster/kubernetes.md.
  drivesPerHost: 1  # number of data volumes per pod
  drivesPerCard: 8  # maximum drives per card; a pod with more drives divides them evenly among several cards
  capacityGiB: 512  # size of each drive; 512 GiB store 14 Llama-70B prompts of 100,000 tokens
  persistence:
    storageClassName: ""
    volumeMode: Filesystem  # or Block
    stateStorageClassName: ""  # for the 5 GiB volume with etcd's data and the keys; defaults to storageClassName
  # Namespaces whose releases may use this cluster. Every service account there can read gateway credentials.
  allowedNamespaces: []
  # Overrides keys of `image`, so that the storage can be upgraded without replacing the engines.
  image: {}
  cluster:
    env: []  # see docs/reference/settings.md
    resources:
      requests: {cpu: 100m}
  card:
    extraArgs: []  # for `akv serve`, such as --drive-wait=60
    rdmaInterfaces: []  # such as [ens1f0]; defaults to every interface with an RDMA device
    resources:
      requests: {cpu: 500m}
  exporter:
    resources:
      requests: {cpu: 10m}
  # On the host's network, these ports must not collide with Kubernetes' own etcd. Do not change them after
  # the installation.
  etcd: {clientPort: 2379, peerPort: 2380}
  podSpec: {}  # further fields of the pod, such as runtimeClassName or dnsConfig
  initContainers: []
  extraContainers: []
  volumes: []
  updateStrategy: {}
  # Without a podAntiAffinity of your own, the pods prefer different nodes.
  affinity: {}
  # A constraint without a labelSelector applies to the storage pods.
  topologySpreadConstraints:
    - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway}
  # Allows connections only from storage pods, and from gateways in this namespace or in allowedNamespaces.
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
  namespace: ""  # the namespace of `release`; defaults to this release's namespace
  hosts: []  # storage hosts outside Kubernetes, tried in order
  tlsSecret: ""  # for `hosts`: a Secret with ca.pem, cert.pem and key.pem, which all replicas share

# A fixed list of cards, in the format of `storage_devices` in gateway.yaml.
storageDevices: []

dhchap:
  # Secret with the cards' DH-HMAC-CHAP key (DHHC-1:...) under `key`. If empty, the storage pods generate a
  # key.
  existingSecret: ""

gateway:
  # sidecar runs a gateway in each engine's pod. daemonset runs one gateway per node, for all of the node's
  # engines, in the pods that the section `server` configures. See docs/cluster/kubernetes.md.
  mode: sidecar
  # Further keys of gateway.yaml; see docs/cluster/gateways.md. Quote an octal client_socket_mode: "0660".
  config:
    # auto selects up to 32 workers, by the speed of the node's network links. A smaller, fixed number lowers
    # the memory request.
    thread_pool_size: auto
    core_list: auto
    # With server.share, `placement: spread` keeps one copy of each block, and uses more network bandwidth.
    shared_memory_size: 2147483648  # 256 MiB per client process; see docs/cluster/gateways.md
    # The memory tier takes the node's idle memory, so the gateway's memory limit is 4Ti. Under a quota on
    # limits.memory, set memory_tier_size to a number of bytes, or to off.
  namespaceSecrets: ""  # Secret with the `namespace_secrets` file under `secrets.yaml`
  volumes: []  # volumes for the volumeMounts of `control` and `dataplane`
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
  name: engine  # the name of the engine's container
  # Copy the client from the akv image to /opt/akv/python. Turn it off if the engine's image has akv-client.
  injectClient: true
  clientImage: ""  # REPOSITORY:TAG of an earlier release or a later patch release of akv; defaults to akv's image
  image: ""
  imagePullPolicy: IfNotPresent
  # The default command serves the model with vLLM, or with SGLang if the image's name has "sglang".
  # `command` replaces the default command, and `args` are appended in both cases. The chart attaches akv to
  # `vllm serve`, `sglang serve` and their `python -m` forms. In a wrapper script, put /opt/akv/python/akv-run
  # before the engine's command.
  model: ""
  connector: {}  # options from docs/reference/options.md, such as {namespace: llama-70b}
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
  # `service` also accepts nodePort, and fields such as clusterIP, sessionAffinity and
  # loadBalancerSourceRanges.
podAnnotations: {}
podLabels: {}
# fsGroup lets the engine open the gateway's socket, and the gateway read its Secrets.
# To leave users and groups to the platform, see examples/openshift.yaml.
podSecurityContext:
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
# Further fields of the pod, such as runtimeClassName or hostAliases.
podSpec:
  # The engine stops first, in up to 40 s, and the dataplane then needs up to 75 s to write its backlog and exit.
  # Linux may need minutes more to free a memory tier of terabytes, but a kill during that time loses nothing.
  terminationGracePeriodSeconds: 150
initContainers: []
extraContainers: []
volumes: []

monitoring:
  # podMonitor and prometheusRule need the Prometheus Operator.
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # The rules and the dashboard cover all releases, so enable them in only one release.
  prometheusRule:
    enabled: false
    labels: {}
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}
