"""Options, argument checks, and behaviour without a gateway."""

import gc
import math
import os
from hashlib import blake2b
from typing import Any

import pytest
from akv_client import ClientConfig, GatewayUnavailableError, Status, connect
from akv_client._protocol.wire import encode_keys

from tests.support.blocks import MISS
from tests.support.procs import descriptors, wait_until

ABSENT = "/nonexistent/gateway.sock"


@pytest.mark.parametrize(
    "options",
    [
        {"namespace": ""},
        {"namespace": "é" * 65},
        {"namespace": "a\0"},
        {"secret": b"short"},
        {"host": "example.com"},
        {"host": "::1", "socket": ABSENT},
        {"port": 0},
        {"arena_bytes": -1},
        {"timeout": 0},
        {"timeout": math.inf},
        {"connect_timeout": math.nan},
        {"connect_timeout": 1e30},
    ],
)
def test_invalid_option_is_named(options: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(options))):
        ClientConfig(**{"namespace": "test", **options})


@pytest.mark.parametrize("namespace", [None, b"name", 7])
def test_namespace_must_be_a_string(namespace: Any) -> None:
    with pytest.raises(TypeError, match="namespace"):
        ClientConfig(namespace=namespace)


def test_default_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AKV_GATEWAY_SOCKET", ABSENT)
    monkeypatch.setenv("AKV_DIR", "/named")
    assert ClientConfig(namespace="test").addresses == [ABSENT]
    monkeypatch.delenv("AKV_GATEWAY_SOCKET")
    assert ClientConfig(namespace="test").addresses == ["/named/gateway.sock"]
    monkeypatch.delenv("AKV_DIR")
    assert ClientConfig(namespace="test").addresses[1:] == ["/run/akv/gateway.sock"]


def test_keys_are_hashed_unless_they_have_32_bytes() -> None:
    assert encode_keys([b"k" * 32, "k" * 32]) == b"k" * 64
    assert encode_keys(["é", "é".encode()]) == blake2b("é".encode(), digest_size=32).digest() * 2


@pytest.mark.parametrize(
    ("keys", "buffers", "error"),
    [
        ([32], [bytearray(1)], TypeError),
        ("k", [bytearray(1)], TypeError),
        ([""], [bytearray(1)], ValueError),
        (["a", "b"], [bytearray(1)], ValueError),
        (["a"], [b"read-only"], ValueError),
        (["a"], [[bytearray(1), b"read-only"]], ValueError),
        (["a"], [bytearray()], ValueError),
        (["a"], [[]], ValueError),
        (["a"], [None], TypeError),
    ],
)
def test_invalid_arguments_raise_even_without_a_gateway(
    keys: Any, buffers: Any, error: type[Exception]
) -> None:
    with connect(ABSENT, namespace="test") as client, pytest.raises(error):
        client.get(keys, buffers)


def test_absent_gateway_is_an_immediate_miss(caplog: pytest.LogCaptureFixture) -> None:
    with connect(ABSENT, namespace="test", timeout=1e6) as client:
        assert client.put(["a"], [b"x"]) == [Status.NOT_STORED]
        assert client.get(["a"], [client.allocate(1).view]) == [MISS]
        assert client.match_prefix(["a"]) == 0
        assert client.exists(["a"]) == client.delete(["a"]) == [False]
        assert client.stats() == {}
        assert client.counters["unavailable"] == 6
        assert isinstance(client.last_error, GatewayUnavailableError)
    assert caplog.text.count(ABSENT) == 1


def test_strict_connect_raises() -> None:
    with pytest.raises(GatewayUnavailableError, match="No such file"):
        connect(ABSENT, namespace="test", strict=True)


def test_unpolled_completions_are_bounded() -> None:
    with connect(ABSENT, namespace="test") as client:
        requests = [client.submit_exists(["a"]) for _ in range(8200)]
    assert [completion.request for completion in client.poll()] == requests[8:]
    assert client.counters["completions_dropped"] == 8


def test_garbage_collection_closes_a_client() -> None:
    gc.collect()
    before = len(descriptors(os.getpid()))
    connect(ABSENT, namespace="test").allocate(4096)
    wait_until(lambda: len(descriptors(os.getpid())) <= before, "descriptors are closed")
