"""The per-value loops: in C if the extension was built, otherwise in Python."""

from importlib.util import find_spec
from typing import TYPE_CHECKING

NATIVE = find_spec("akv_client._speedups.native") is not None
"""True if the C extension is in use."""

if TYPE_CHECKING or not NATIVE:
    from akv_client._speedups.pure import copy, encode_entries, pin
else:
    from akv_client._speedups.native import copy, encode_entries, pin

__all__ = ["NATIVE", "copy", "encode_entries", "pin"]
