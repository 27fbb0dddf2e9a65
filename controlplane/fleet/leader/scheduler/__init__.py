"""Placement, restart and eviction of model replicas."""
