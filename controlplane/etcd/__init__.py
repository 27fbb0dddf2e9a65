"""The etcd client and the schema of the records in etcd."""
