"""`awide-cluster`, the cluster service."""
