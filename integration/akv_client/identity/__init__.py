"""What determines a block's bytes, and so its key: the model's files, its weights and its adapters.

Start with `keys`. Nothing here imports an engine.
"""
