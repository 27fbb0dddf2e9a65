"""Lookups, loads and stores through the gateway, for all engines. Every failure becomes a miss.

A block is the engine's unit of caching, such as 16 tokens of a prompt. Its hash covers the prompt up to its
end. A block consists of parts, such as one per rank and KV group, and each part is one key and value in akv.
Sizes are in bytes and durations in seconds. Card ids come from lookups, and 0 is an unknown card.

Start with `block_store.BlockStore`.
"""
