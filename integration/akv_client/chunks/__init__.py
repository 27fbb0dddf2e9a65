"""The chunks into which vLLM divides a prompt: their keys, their lookup, and which of them are stored.

A chunk is one block of one KV cache group, and a slice is one rank's share of a chunk. A chunk is named by
its group and its end, which is a position in tokens. Nothing here imports vLLM or is thread-safe.
"""
