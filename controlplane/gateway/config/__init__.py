"""`gateway.yaml`: its schema, its checks against this machine, and its reload."""
