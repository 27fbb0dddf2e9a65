"""Streams one worker's KV between the device and the gateway, through a few buffers in host memory.

The gateway accesses only these buffers, so a load that timed out cannot write to the device later. The
transfers run beside the model, on the thread of the `BlockStore` and on those of the copiers. Nothing here
imports vLLM.
"""
