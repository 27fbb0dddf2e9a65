"""Fabric topology scans and bandwidth tests."""
