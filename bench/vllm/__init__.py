"""Runs real vLLM on CPU for the engine tests, the demo and the TTFT benchmark."""
