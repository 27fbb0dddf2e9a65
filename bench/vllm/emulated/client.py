"""Starts emulated engines from an environment that does not have vLLM."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import psutil

from akv.cli.local.process import Process, wait_until
from bench.vllm.emulated.config import EngineConfig
from bench.vllm.ports import HOST
from bench.vllm.server import ENGINE_PYTHON

if TYPE_CHECKING:
    from bench.vllm.emulated.engine import Engine

_TIMEOUT = 600.0
_ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",  # Thread pools do not survive a fork.
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTHONUNBUFFERED": "1",
    "VLLM_HOST_IP": HOST,
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_PLUGINS": "",
}


class _EngineProxy:
    """Calls the methods of an `Engine` in another process."""

    def __init__(self, connection: Connection, log_file: Path) -> None:
        self._connection = connection
        self._log_file = log_file

    def __getattr__(self, method: str) -> Callable[..., Any]:
        if method.startswith("_"):
            raise AttributeError(method)

        def call(*args: object, **kwargs: object) -> Any:
            self._connection.send((method, args, kwargs))
            return self.receive()

        return call

    def receive(self) -> Any:
        if not self._connection.poll(_TIMEOUT):
            raise TimeoutError(f"the engine did not answer within {_TIMEOUT} s; see {self._log_file}")
        result = self._connection.recv()
        if isinstance(result, Exception):
            result.add_note(f"The engine's log is {self._log_file}")
            raise result
        return result


class Emulator(Process):
    """A process that has imported vLLM, from which engines start in a fraction of a second.

    Example:
        with Emulator(directory) as emulator, emulator.engine(config, directory / "engine.log") as engine:
            print(engine.complete([1, 2, 3], max_tokens=8))

    Args:
        directory: Location of its socket and log. It must be private, because calls are pickled.
        real_models: Run layouts that name an architecture of vLLM, on a fake H100, instead of the layouts
            with hand-written layers.
    """

    def __init__(self, directory: Path, *, real_models: bool = False) -> None:
        self._socket = directory / "emulator.sock"
        search_path = [os.environ.get("PYTHONPATH"), str(Path(__file__).resolve().parents[3])]
        environment = _ENVIRONMENT | {"PYTHONPATH": os.pathsep.join(filter(None, search_path))}
        variables = [f"{name}={value}" for name, value in environment.items()]
        module = "hopper_server" if real_models else "server"
        server = [str(ENGINE_PYTHON), "-m", f"bench.vllm.emulated.{module}", str(self._socket)]
        super().__init__("emulator", ["/usr/bin/env", *variables, *server], directory / "emulator.log")

    @contextmanager
    def engine(
        self, config: EngineConfig, log_file: Path, setup: str | None = None, args: tuple[object, ...] = ()
    ) -> Iterator[Engine]:
        """Start an engine in a process of its own, and kill it on exit.

        Args:
            setup: A function, as "module:name", that the process calls before it starts the engine.
            args: The arguments of `setup`.

        Raises:
            ValueError: vLLM or the connector refuses the configuration.
        """
        with self._fork(log_file) as proxy:
            proxy.start_engine(config, setup, args)
            yield cast("Engine", proxy)

    def call(self, function: str, args: tuple[object, ...], log_file: Path) -> Any:
        """Call a function, given as "module:name", in a process of its own, and return its result."""
        with self._fork(log_file) as proxy:
            return proxy.call_function(function, args)

    @contextmanager
    def _fork(self, log_file: Path) -> Iterator[_EngineProxy]:
        wait_until(self._socket.exists, f"vLLM to be imported (see {self.log_file})", _TIMEOUT, [self])
        with Client(str(self._socket)) as connection:
            proxy = _EngineProxy(connection, log_file)
            process = psutil.Process(proxy.receive())
            try:
                connection.send(log_file)
                yield proxy
            finally:
                with suppress(psutil.NoSuchProcess):
                    process.kill()


@contextmanager
def temporary_emulator(*, real_models: bool = False) -> Iterator[Emulator]:
    """Start an emulator in a directory that is deleted with it."""
    with (
        tempfile.TemporaryDirectory(prefix="akv-") as directory,
        Emulator(Path(directory), real_models=real_models) as emulator,
    ):
        yield emulator
