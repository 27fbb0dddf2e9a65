"""Predicts the hits and the traffic of a cache at each capacity, for a model and a workload."""
