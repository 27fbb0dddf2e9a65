"""The part of the cluster that runs in a gateway: etcd as the gateway's source of cards."""
