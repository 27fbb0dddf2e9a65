"""Decides in vLLM's scheduler whether and when each hit is loaded. Start with `record.py` and `offers.py`.

Only `restores.py` and `prefill.py` need vLLM.
"""
