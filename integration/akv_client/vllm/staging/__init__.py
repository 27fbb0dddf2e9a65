"""Streams one worker's KV between the device and the gateway, through a few buffers in host memory.

The gateway accesses only these staging buffers, so a load that timed out cannot write to the device later.
Transfers run concurrently with the model: the I/O on the `BlockStore` thread, and the device copies on one
`Copier` thread per direction. This package does not import vLLM.
"""
