# The cards and their health come from the cluster service, so cards can join and leave at any time.
cluster_hostname: storage-1,storage-2,witness-1
# Written by: clustercli pki issue --role gateway --name NAME --out /etc/akv/gateway
cluster_ca: /etc/akv/gateway/ca.pem
cluster_cert: /etc/akv/gateway/cert.pem
cluster_key: /etc/akv/gateway/key.pem
# Keeps the last plan across a reboot, in case etcd is down afterwards. Omit this key under `akv serve`.
state_dir: /var/lib/akv
shared_storage: true
num_dbs: 128
thread_pool_size: auto
core_list: auto
