"""A pytest plugin for tools/client-asan, which starts pytest with a sanitized build of the client.

It keeps that build and ASan's runtime away from child processes, such as the dataplane and the cards.
"""

import os

import akv_client._native

_BUILD = os.environ.pop("AKV_SANITIZED_CLIENT", None)

SANITIZER_ENVIRONMENT: dict[str, str] = {}
"""The variables with which a child process uses the sanitized client too. Empty in an ordinary run."""

if _BUILD:
    assert akv_client._native.__file__.startswith(_BUILD), "the tests would not use the sanitized build"
    SANITIZER_ENVIRONMENT = {
        name: os.environ.pop(name) for name in ("LD_PRELOAD", "PYTHONPATH", "PYTHONMALLOC")
    }
