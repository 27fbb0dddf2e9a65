"""vLLM's scheduler and akv's connector in virtual time, on simulated GPUs and cards.

`simulation`, `scenarios`, `engine`, `disk_caches`, `filesystem_tier`, `ideal_cache`, `seams` and
`virtual_time` run in the engine's environment. The other modules import in any environment.
"""
