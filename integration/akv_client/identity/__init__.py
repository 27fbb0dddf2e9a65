"""Cache keys, and the identity of their inputs: the model's files, its weights and its adapters.

Start with `keys`. Nothing here imports an engine.
"""
