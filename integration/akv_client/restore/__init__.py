"""The rule by which both engines decide whether a hit on the cards is loaded or recomputed.

`akv_client.vllm.restore` and `akv_client.sglang.restore` apply the rule. CONTRIBUTING.md describes a restore.
"""
