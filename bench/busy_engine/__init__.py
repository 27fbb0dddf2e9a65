"""vLLM's CUDA build on the null GPU, for `make bench WHAT=busy-engine`.

`probe.py` runs inside vLLM beside any commit's connector, so it imports nothing else from `bench`.
"""
