"""The chunks into which the vLLM connector divides a prompt: their keys, their lookup, and the checkpoints.

A chunk is several consecutive blocks of one KV cache group, and a slice is one rank's share of the group's
layers. Each slice of a chunk is one value in akv. Positions are in tokens. This package does not import vLLM,
and is not thread-safe.
"""
