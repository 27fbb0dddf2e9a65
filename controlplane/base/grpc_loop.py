"""The event loop of a daemon that uses gRPC."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import grpc

from controlplane.base.threads import run_loop

T = TypeVar("T")

_FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"


def run_grpc_loop(
    main: Coroutine[Any, Any, T], loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None
) -> T:
    """Call `run_loop`, with a gRPC that survives a shortage of threads. gRPC must not have been used yet."""

    async def run() -> T:
        _start_grpc()
        return await main

    return run_loop(run(), loop_factory)


def _start_grpc() -> None:
    """Start gRPC's threads for the rest of the process's life.

    gRPC counts a thread that it has failed to start as running, and would wait for that thread when its last
    channel closes. Its fork handlers stop and restart all of its threads, and abort if that fails. Python
    runs those handlers at the worst time, because it tries fork() after vfork() has failed.
    """
    inherited = os.environ.pop(_FORK_SUPPORT, None)
    os.environ[_FORK_SUPPORT] = "0"
    try:
        grpc.aio.init_grpc_aio()
    finally:
        # The engines that the fleet's agent starts may need the handlers.
        del os.environ[_FORK_SUPPORT]
        if inherited is not None:
            os.environ[_FORK_SUPPORT] = inherited
