"""Add, promote, replace and remove etcd members."""
