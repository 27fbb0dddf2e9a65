"""The rule by which the vLLM and SGLang connectors decide whether to load or recompute a hit on the cards.

`akv_client.vllm.restore` and `akv_client.sglang.restore` apply the rule.
See docs/internals/architecture.md#load-or-recompute.
"""
