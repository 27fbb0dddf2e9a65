"""Decides whether a hit on the cards is loaded or recomputed, and when. Nothing here imports an engine.

Both engines share `rule` and `prefill_cost`. vLLM asks before it loads, and uses `planner` and `admission`.
SGLang does not ask, and uses the others. CONTRIBUTING.md walks through one restore.
"""
