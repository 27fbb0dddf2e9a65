"""Access to RDMA adapters through the optional pyverbs package."""

from __future__ import annotations

import importlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Verbs:
    """The pyverbs Context class, `get_device_list` function and base exception."""

    context: Any
    list_devices: Any
    error: type[Exception]


def load_pyverbs() -> Verbs | None:
    """Import the optional pyverbs package, or return None."""
    try:
        device = importlib.import_module("pyverbs.device")
        errors = importlib.import_module("pyverbs.pyverbs_error")
    except ImportError:
        return None
    return Verbs(device.Context, device.get_device_list, errors.PyverbsError)


def adapter_problems(verbs: Verbs | None, hcas: Iterable[str]) -> list[str]:
    """Try to open RDMA adapters, which fails for example in a container without their device nodes.

    Args:
        verbs: The result of `load_pyverbs`. With None, nothing is checked.
        hcas: Device names, such as "mlx5_0".

    Returns:
        One message per adapter that cannot be opened.
    """
    if verbs is None:
        return []
    problems = []
    for hca in sorted(set(hcas)):
        try:
            with verbs.context(name=hca) as context:
                context.query_device()
        except (verbs.error, OSError) as error:
            problems.append(f"adapter {hca} can't be opened: {error}")
    return problems
