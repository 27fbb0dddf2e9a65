"""Observes the weights that vLLM loads and changes, of which it tells a connector nothing.

`events.py` notices the calls that may change them. In each worker, `model.py` and `adapters.py` identify
them, and `monitor.py` reports that to the scheduler's `akv_client.identity.weight_tracker.WeightTracker`.
"""
