"""`make demo-vllm`: a long prompt survives a restart of `akv run vllm serve`, then `akv verify`."""

from __future__ import annotations

import random
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from akv.cli.local.process import LocalClusterError, wait_until
from bench.results import REPO_ROOT
from bench.vllm.server import SMOLLM2, Completion, VllmServer
from controlplane.gateway.server_paths import ServerPaths, may_be_served

_LOG_DIR = REPO_ROOT / "build/engines/demo"
_VERIFY_TIMEOUT = 1800
_STOP_TIMEOUT = 120
_ROW = "{:<34}{:>9}{:>18}   {}"


def _long_prompt() -> str:
    rng = random.Random(0)
    goods = ["apples", "bricks", "candles", "lamps", "maps", "ropes", "shoes", "wheels"]
    cities = ["Berlin", "Cairo", "Lima", "Oslo", "Paris", "Tokyo"]
    orders = [
        f"Order {number}: {rng.randint(10, 99)} boxes of {rng.choice(goods)} went to {rng.choice(cities)}."
        for number in range(100, 328)
    ]
    return "\n".join([*orders, "", "To repeat the first entry. Order 100:"])


class _Demo:
    def __init__(self, engine: VllmServer) -> None:
        self._engine = engine
        self._first: Completion | None = None
        self.failed_steps: list[str] = []

    def step(self, label: str, *, expect_hit: bool) -> None:
        """Send the prompt, print a row of the table, and empty the engine's own caches."""
        self._engine.complete("Warm up.")
        completion = self._engine.complete(_long_prompt(), max_tokens=12)
        self._engine.drop_local_cache()
        matches = self._first is None or completion.text == self._first.text
        verdict = "-" if self._first is None else "yes" if matches else "NO"
        self._first = self._first or completion
        cached = f"{completion.cached_tokens:,} of {completion.prompt_tokens:,}"
        print(_ROW.format(label, f"{completion.ttft:.2f} s", cached, verdict), flush=True)
        if not matches or (completion.cached_tokens > 0) != expect_hit:
            self.failed_steps.append(label)

    def verify(self) -> None:
        """Run `akv verify` as a user would, with prompts that a CPU computes in seconds."""
        arguments = ["verify", self._engine.url, "--max-context", "4096"]
        print("\n$ akv", *arguments, flush=True)
        command = [sys.executable, "-m", "akv.cli", *arguments]
        if subprocess.run(command, check=False, timeout=_VERIFY_TIMEOUT).returncode:
            self.failed_steps.append("akv verify")


def _run(directory: Path) -> list[str]:
    # The demo's own directory leaves the user's cache and running servers alone.
    options = ("--dir", directory, "--drive", directory, "--capacity", "1G")
    engine = VllmServer("demo", SMOLLM2, _LOG_DIR, akv_run=options)
    demo = _Demo(engine)
    supervisor = ServerPaths.inside(directory).supervisor_socket

    def stop() -> None:
        engine.stop()
        wait_until(lambda: not may_be_served(supervisor), "the cache to stop", _STOP_TIMEOUT)

    print("\n$ akv run", *options, "vllm serve", SMOLLM2, flush=True)
    try:
        engine.start()
        engine.wait_ready()
        print("\n" + _ROW.format("", "TTFT", "cached tokens", "same text"), flush=True)
        demo.step("first request", expect_hit=False)

        stop()
        engine.start()
        engine.wait_ready()
        demo.step("after restarting vLLM and akv", expect_hit=True)
        demo.verify()
    finally:
        stop()
    return demo.failed_steps


def main() -> None:
    shutil.rmtree(_LOG_DIR, ignore_errors=True)
    print(f"vLLM starts twice on CPU, which takes up to a minute each time. Its log is in {_LOG_DIR}.")
    try:
        with tempfile.TemporaryDirectory(prefix="akv-") as directory:
            failed_steps = _run(Path(directory))
    except (LocalClusterError, subprocess.TimeoutExpired) as error:
        sys.exit(f"demo-vllm: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    if failed_steps:
        sys.exit(f"demo-vllm: unexpected result in: {'; '.join(failed_steps)}")


if __name__ == "__main__":
    main()
