"""Finds an engine's leftover state of finished requests, by traversing references between objects."""

from __future__ import annotations

import gc
import logging
from collections import deque
from collections.abc import Iterable
from types import FrameType, FunctionType, ModuleType

# The search skips these types, because they refer to every other object in the process.
_GLOBAL = (type, ModuleType, FunctionType, FrameType, logging.Logger)
# vLLM's pool keeps a bounded list of finished requests on purpose.
_BOUNDED_HISTORY = "._finished_req_ids"


def find_strings(prefix: str, roots: Iterable[object]) -> list[str]:
    """Describe each string with this prefix that `roots` refer to, directly or not."""
    queue = deque((root, type(root).__name__) for root in roots)
    seen: dict[int, object] = {}
    found = []
    while queue:
        item, path = queue.popleft()
        if id(item) in seen or issubclass(type(item), _GLOBAL):
            continue
        seen[id(item)] = item
        if path.endswith(_BOUNDED_HISTORY):
            continue
        if type(item) is str and item.startswith(prefix):
            found.append(f"{item} in {path}")
        attributes = getattr(item, "__dict__", {})
        queue.extend((value, f"{path}.{name}") for name, value in list(attributes.items()))
        # The garbage collector does not report keys that are strings.
        keys = list(item) if isinstance(item, dict) else []
        queue.extend((child, path) for child in (*keys, *gc.get_referents(item)))
    return found
