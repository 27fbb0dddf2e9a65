"""Predicts what a cache of each capacity does for a model and a workload."""
