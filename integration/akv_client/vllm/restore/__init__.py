"""Decides in vLLM's scheduler whether and when each hit is loaded. Start with `restores.py`."""
