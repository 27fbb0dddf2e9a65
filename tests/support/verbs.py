"""A stand-in for pyverbs, which needs an RDMA adapter."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import nullcontext
from types import SimpleNamespace

from controlplane.base.verbs import Verbs


class VerbsError(Exception):
    pass


def fake_verbs(adapters: Sequence[str] | None, denied: Collection[str] = ()) -> Verbs:
    """Adapters in `denied` cannot be opened. With `adapters=None` the listing fails, as without ib_uverbs."""

    def list_devices() -> list[SimpleNamespace]:
        if adapters is None:
            raise VerbsError("Failed to get devices list")
        return [SimpleNamespace(name=name.encode()) for name in adapters]

    def context(name: str) -> nullcontext[SimpleNamespace]:
        if name in denied:
            raise VerbsError("Permission denied")
        return nullcontext(SimpleNamespace(query_device=lambda: None))

    return Verbs(context, list_devices, VerbsError)
