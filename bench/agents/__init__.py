"""vLLM's scheduler and akv's connector in virtual time, on simulated GPUs and cards.

`simulation`, `scenarios`, `engine`, `filesystem_tier`, `seams` and `virtual_time` run in the engine's
environment. The other modules import in any environment.
"""
