"""The fleet deploys inference engines on GPU nodes. The cache works without the fleet.

`agent` runs on each node, `leader` runs in the cluster service, and `cli` adds commands to `clustercli`.
Outside this package, only the entry points of `awide-cluster` and `clustercli` import the fleet.
"""
