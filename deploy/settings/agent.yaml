# Settings of akv-agent. See docs/fleet.md.
node_id: gpu-1                                   # the name in cluster_cert
address: 192.0.2.20                              # address on which shards serve
cluster_hostname: storage-1,storage-2,witness-1  # tried in this order
cluster_ca: /etc/akv/agent/ca.pem
cluster_cert: /etc/akv/agent/cert.pem
cluster_key: /etc/akv/agent/key.pem
# gateway_socket: /run/akv/gateway.sock          # for models with `gateway: true`
weight_roots:
  - path: /var/lib/akv/weights
cgroup_root: /sys/fs/cgroup/system.slice/system-akv.slice/akv-shards.service
