"""The notes that explain why a healthy cache restores nothing (docs/guide/monitor.md)."""

from __future__ import annotations

from collections.abc import Iterator

from clustercli.render.traffic import Document
from controlplane.base.units import format_bytes
from controlplane.health.findings import Finding, warning

_ENLARGE = (
    "enlarge the cache with --capacity, or move it to a larger drive with --drive (`akv serve DRIVE`); a "
    "cluster needs more cards. `akv size` recommends a size"
)


def engine_notes(groups: list[Document]) -> Iterator[Finding]:
    """Yield the notes about changed engines and unsuitable prompts, given the `EngineGroup`s."""
    for group in groups:
        state = group["state"]
        if state is None:  # The cluster's leader has an earlier release.
            continue
        engine = f"{', '.join(group['models'])} in namespace {group['namespace']}"
        if state["changes"]:
            changes = ", ".join(
                f"{each['name']} {each['before']} → {each['after']}" for each in state["changes"]
            )
            text = (
                f"{engine} started with a cold cache, because it differs from the engine before it: {changes}"
            )
            remedy = (
                "undo the change to use the earlier blocks; otherwise none, because the cache fills again"
            )
            yield warning("engine-changed", text, remedy)
        if state["short_prompts"]:
            text = (
                f"{state['short_prompts']:,} prompts of {engine} were too short for the cache, whose minimum "
                f"is {state['min_tokens']:,} tokens"
            )
            remedy = "try longer prompts; a GPU computes a short prompt about as fast as akv restores it"
            yield warning("short-prompts", text, remedy)
        if state["unrepeated_prompts"]:
            text = (
                f"{state['unrepeated_prompts']:,} prompts of {engine} were stored, and no prefix has repeated"
            )
            remedy = (
                "a hit needs prompts that begin with the same tokens; look for a timestamp, a request ID or "
                "a user's name in the system prompt, tools in a changing order, or a new cache_salt in each "
                "request"
            )
            yield warning("no-repeats", text, remedy)


def size_note(traffic: Document, card_bytes: int, memory_bytes: int) -> Iterator[Finding]:
    """Yield a note if the engines' own caches keep every block for longer than akv's cards do."""
    own_bytes = sum(group["state"]["kv_bytes"] for group in traffic["engine_groups"] if group["state"])
    if not 0 < card_bytes < own_bytes:
        return
    text = (
        f"the cache's drives ({format_bytes(card_bytes)}) are smaller than the engines' own KV cache "
        f"({format_bytes(own_bytes)}), so they help only after a restart"
    )
    if memory_bytes <= own_bytes:
        yield warning("small-cache", text, _ENLARGE)
    elif not traffic["cluster"]["total"]["restored_tokens"]:
        yield warning("small-cache", f"{text}; until then, akv restores only from memory", _ENLARGE)
