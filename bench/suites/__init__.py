"""Data path benchmarks, run by `python -m bench NAME`."""
