"""Benchmarks. They are not installed; run `python -m bench` from the repository root."""
