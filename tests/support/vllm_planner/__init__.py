"""Computes with vLLM's own code the chunks that the connector would store on H100s, without GPU or weights.

vLLM's own model classes are built on PyTorch's meta device. vLLM then chooses the attention backends, the
dtype and the groups, and the connector its sharding. Only kernels and communication are replaced.
"""
