"""Decides whether SGLang loads or recomputes a hit. Start with `prefetcher`. Nothing here imports SGLang."""
