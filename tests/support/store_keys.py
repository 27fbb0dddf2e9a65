"""The etcd keys and prefixes that the product defines."""

from __future__ import annotations

import importlib
import pkgutil

from controlplane import etcd as store
from controlplane.etcd.access import READABLE_BY_GATEWAYS


def private_prefixes() -> set[bytes]:
    """Return every key constant that gateways have no permission to read."""
    modules = pkgutil.iter_modules(store.__path__, f"{store.__name__}.")
    names = [*(module.name for module in modules), "controlplane.fleet.leader.store"]
    values = (value for name in names for value in vars(importlib.import_module(name)).values())
    keys = {value for value in values if isinstance(value, bytes) and value.startswith(b"/")}
    return {key for key in keys if not key.startswith(READABLE_BY_GATEWAYS)}
