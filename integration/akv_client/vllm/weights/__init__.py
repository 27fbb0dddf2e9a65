"""Tracks the model's weights and LoRA adapters, so that KV is reused only with the weights that computed it.

vLLM does not notify a connector when weights are loaded or updated, so `update_calls.py` intercepts the calls
that may change weights. In each worker, `model.py` and `adapters.py` identify the weights by their content,
and `monitor.py` reports the identities to the scheduler's `WeightTracker`.

In this package, a "checkpoint" is the set of files that contain a model's weights.
"""
