# A gateway on each GPU node, for engines that are deployed separately. It reaches a card cluster over RDMA.
# The release's namespace must allow the `privileged` Pod Security level.
profile: rdma
rdma:
  resource: rdma/hca_shared
engine:
  enabled: false
  name: vllm
cluster:
  hosts: [storage-1, storage-2, witness-1]
  tlsSecret: akv-tls
server:
  nodeSelector: {nvidia.com/gpu.present: "true"}
gateway:
  mode: daemonset
  config:
    shared_memory_size: 8589934592  # for all engines of the node
