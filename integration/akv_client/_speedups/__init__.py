"""The per-value loops: in C if the extension was built, otherwise in Python."""

from importlib import import_module
from importlib.util import find_spec

from akv_client._speedups.pure import copy, encode_entries, pin

NATIVE = find_spec(f"{__name__}.native") is not None
"""True if the C extension is in use."""

if NATIVE:
    _native = import_module(f"{__name__}.native")
    copy, encode_entries, pin = _native.copy, _native.encode_entries, _native.pin

__all__ = ["NATIVE", "copy", "encode_entries", "pin"]
