"""Applies the restore rule to SGLang's prefetches. Start with `prefetcher`. Nothing here imports SGLang."""
