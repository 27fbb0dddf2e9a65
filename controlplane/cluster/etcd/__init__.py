"""Run the local etcd process and connect to the cluster's etcd."""
