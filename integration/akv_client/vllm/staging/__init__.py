"""Streams one worker's KV between the device and the gateway, through a few buffers in host memory.

The gateway accesses only these staging buffers, so a load that timed out cannot write to the device later.
Transfers run concurrently with the model. The `BlockStore` thread sends the requests and queues the device
copies, and waits for neither. This package does not import vLLM.
"""
