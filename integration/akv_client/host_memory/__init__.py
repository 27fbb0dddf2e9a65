"""The host memory between vLLM's device and the gateway: its size, its rows, and staging through it."""
