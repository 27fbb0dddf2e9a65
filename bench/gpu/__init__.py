"""Real vLLM on a real GPU, for `make bench WHAT=gpu` and `make test-gpu`.

vLLM's environment is the one whose `vllm` and `python3` are on PATH. `checkpoint.py` and `limits.py` run
there as scripts, so they import nothing from this project.
"""
