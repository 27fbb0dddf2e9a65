"""Finds the files of remote code that an engine runs.

Transformers runs a copy of a model's Python files from its cache of modules. It never refreshes the copy of a
Hub model, so people patch that copy, and the model's own files do not show such a patch.
"""

from __future__ import annotations

import os
from collections.abc import Iterable

REMOTE_PACKAGE = "transformers_modules"


def list_remote_files(modules: Iterable[str]) -> set[str]:
    """Return the files of those modules that are remote code, and the sibling files that they import.

    Raises:
        OSError: A file cannot be read.
    """
    names = {name for name in modules if name.startswith(f"{REMOTE_PACKAGE}.")}
    if not names:
        return set()
    from transformers import dynamic_module_utils as remote  # noqa: PLC0415 - only the engines depend on it

    paths = (os.path.join(remote.HF_MODULES_CACHE, *name.split(".")) + ".py" for name in names)
    files = set(filter(os.path.isfile, paths))
    return files.union(*map(remote.get_relative_import_files, files))
