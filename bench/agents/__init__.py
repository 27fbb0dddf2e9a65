"""vLLM's scheduler and akv's connector in virtual time, on simulated GPUs and cards.

`simulation`, `scenarios`, `engine` and `seams` run in the engine's environment. The rest imports in any.
"""
