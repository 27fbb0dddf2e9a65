"""Composition roots, one per program. A daemon's `__main__.py` imports its `main.py` cheaply and runs it."""
