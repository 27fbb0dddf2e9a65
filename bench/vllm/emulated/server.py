"""Imports vLLM once, then forks an engine for each connection to the Unix socket named by its argument."""

from __future__ import annotations

import gc
import importlib
import os
import pkgutil
import signal
import sys
import traceback
from contextlib import suppress
from multiprocessing.connection import Connection, Listener
from pathlib import Path

from bench.vllm.emulated.config import EngineConfig
from bench.vllm.emulated.engine import Engine
from bench.vllm.emulated.layouts import DENSE, Layout
from bench.vllm.emulated.results import CollectiveError, WrongKvError


class _Child:
    """The calls that a forked process accepts until it has an engine."""

    def __init__(self, log_file: Path) -> None:
        self.engine: Engine | None = None
        self._log_file = log_file
        with log_file.open("a") as log:
            os.dup2(log.fileno(), sys.stdout.fileno())
            os.dup2(log.fileno(), sys.stderr.fileno())

    def start_engine(self, config: EngineConfig, setup: str | None, args: tuple[object, ...]) -> None:
        if setup:
            pkgutil.resolve_name(setup)(*args)
        self.engine = Engine(config, self._log_file.with_suffix(".model"))

    def call_function(self, function: str, args: tuple[object, ...]) -> object:
        return pkgutil.resolve_name(function)(*args)


def _portable(error: Exception) -> Exception:
    """Return an exception with the traceback of `error`, of a class that the client can import."""
    known = (CollectiveError, WrongKvError, TimeoutError, ValueError)
    kind = next((kind for kind in known if isinstance(error, kind)), RuntimeError)
    portable = kind(str(error))
    portable.add_note("".join(traceback.format_exception(error)))
    return portable


def _serve(connection: Connection) -> None:
    """Answer calls until one fails, or the client closes the connection or kills this process."""
    connection.send(os.getpid())
    try:
        child = _Child(connection.recv())
        while True:
            method, args, kwargs = connection.recv()
            connection.send(getattr(child.engine or child, method)(*args, **kwargs))
    except Exception as error:  # noqa: BLE001 - the client raises it
        connection.send(_portable(error))


def _reap_engines(*_: object) -> None:
    """Reap exited engines. Ignoring SIGCHLD instead would drop their CPU time from this process's total."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def main(address: str, first_layout: Layout = DENSE) -> None:
    # Run one engine before forking, because vLLM imports many modules only when an engine starts.
    config = EngineConfig(first_layout, blocks=8, flags={"max_model_len": 64})
    Engine(config, Path(f"{address}.model")).complete([0])
    importlib.import_module("akv_client.vllm.connector")
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    signal.signal(signal.SIGCHLD, _reap_engines)
    with Listener(f"{address}.new") as listener:
        os.link(f"{address}.new", address)  # The socket appears only once it accepts connections.
        while True:
            with listener.accept() as connection:
                if os.fork() == 0:
                    try:
                        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                        _serve(connection)
                    finally:
                        os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1])
