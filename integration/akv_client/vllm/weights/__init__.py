"""Observes the weights that vLLM loads and changes, of which it tells a connector nothing.

`update_calls.py` notices the calls that may change them. In each worker, `model.py` and `adapters.py`
identify them, and `monitor.py` reports that to the scheduler's `WeightTracker`.
"""
