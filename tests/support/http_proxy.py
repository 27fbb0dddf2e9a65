"""The environment of a host whose downloads go through an HTTP proxy."""

import pytest

_VARIABLES = ("http_proxy", "https_proxy", "all_proxy", "grpc_proxy")
# Nothing listens on the discard port, so every call that uses this proxy fails.
_DEAD_PROXY = "http://127.0.0.1:9"


def set_proxy(monkeypatch: pytest.MonkeyPatch, url: str = _DEAD_PROXY) -> None:
    """Set a proxy for all hosts in the environment of this process and its future children."""
    for name in _VARIABLES:
        monkeypatch.setenv(name, url)
        monkeypatch.setenv(name.upper(), url)
    for name in ("no_proxy", "NO_PROXY", "no_grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
