"""`AkvStorage` with real host pools but no server. See `sglang_driver`."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.engine_process import EngineProcess
from tests.support.engine_testbed import EngineTestbed
from tests.support.fork_server import ForkServer
from tests.support.sglang_server import BACKEND


class Backend(EngineProcess):
    def __init__(self, testbed: EngineTestbed, fork_server: ForkServer, model: Path) -> None:
        super().__init__(testbed, "pools", "tests.support.sglang_driver", fork_server=fork_server)
        self._flags = [f"--model-path={model}", "--dtype=float16"]

    def open(
        self,
        flags: Sequence[str] = (),
        layout: str = "page_first",
        rank: object = None,
        pools: Mapping[str, object] | None = None,
        **options: object,
    ) -> None:
        """Start over with a KV pool, and with the other `pools`, given as names and their settings."""
        self.rpc.open([*self._flags, *flags], layout, rank or {}, BACKEND | options)
        for name, settings in (pools or {}).items():
            if name != "kv":
                self.rpc.add_pool(name, settings)
