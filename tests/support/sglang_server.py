"""A real SGLang server on CPU, with a tiny model and `AkvStorage`."""

import json
import re
from http import HTTPStatus
from pathlib import Path
from typing import Any, Self

from prometheus_client.parser import text_string_to_metric_families

from akv.cli.local.process import wait_until
from bench.vllm.ports import HOST
from bench.vllm.server import Completion
from tests.support.engine_log import LogMark
from tests.support.engine_process import ADMIN_KEY, EngineProcess
from tests.support.engine_prompts import TOKENS
from tests.support.engine_testbed import TIMEOUTS, EngineTestbed, assert_no_exception
from tests.support.fork_server import ForkServer
from tests.support.procs import DEFAULT_TIMEOUT

PAGE = 16
PAGES = TOKENS // PAGE
BACKEND = {
    "backend_name": "akv",
    "module_path": "akv_client.sglang",
    "class_name": "AkvStorage",
    "interface_v1": 1,
    "allocator": "shm",
    **TIMEOUTS,
}
# SGLang's prefetch timeout exceeds akv's `io_timeout`, so that a slow machine causes no miss.
_HICACHE = {"hicache_storage_pass_prefix_keys": True, "prefetch_timeout_base": TIMEOUTS["io_timeout"] + 2}
# Flags that run a tiny model on a CPU, and let the tests observe it. None of these flags configures the
# cache.
_FLAGS = [
    *("--device=cpu", "--attention-backend=torch_native", "--dtype=float32", "--grammar-backend=none"),
    *("--skip-tokenizer-init", "--skip-server-warmup", "--sleep-on-idle"),
    *("--max-total-tokens=2048", "--chunked-prefill-size=512"),
    *(f"--host={HOST}", "--enable-metrics", f"--admin-api-key={ADMIN_KEY}"),
]
# For tests that count hits. This layout is the one that `sglang_cpu` can copy for every kind of pool.
CACHE_FLAGS = [
    *(f"--page-size={PAGE}", "--enable-hierarchical-cache", "--hicache-ratio=2"),
    *("--hicache-io-backend=direct", "--hicache-mem-layout=page_first_direct"),
    *("--hicache-storage-backend=dynamic", "--hicache-storage-backend-extra-config"),
    json.dumps(BACKEND | _HICACHE),
]


def _completion(reply: Any, max_tokens: int) -> Completion:
    assert len(reply["output_ids"]) == max_tokens
    return Completion(
        token_ids=reply["output_ids"],
        logprobs=[entry[0] for entry in reply["meta_info"]["output_token_logprobs"]],
        cached_tokens=reply["meta_info"]["cached_tokens"],
    )


class SglangServer(EngineProcess):
    """`sglang serve`. The `flags` must configure its cache, as `CACHE_FLAGS` or the manual's do."""

    main_module = "tests.support.sglang_main"

    def __init__(
        self, testbed: EngineTestbed, fork_server: ForkServer | None, model: Path, *flags: str
    ) -> None:
        arguments = ["serve", f"--model-path={model}", *_FLAGS, *flags, "--port"]
        super().__init__(
            testbed, f"sglang-{model.name}", self.main_module, *arguments, fork_server=fork_server
        )
        self._started = LogMark(self)
        self._checked = self._started

    def start(self) -> None:
        if not self.running:
            self._started = LogMark(self)
            self._checked = self._started
        super().start()

    def read_log(self) -> str:
        """Return the log since the last start."""
        return self._started.read()

    def wait_ready(self) -> Self:
        """Wait for the end of startup, and exclude it from `check_log`. Call it once after each start.

        SGLang sends itself /freeze_gc at startup, and logs a harmless traceback if it is not yet listening.
        """
        super().wait_ready()
        self._started.wait_line("ready to roll")
        self._checked = LogMark(self)
        return self

    def wait_for_keys(self, ranks: int = 1) -> None:
        """Wait until each rank has hashed its weights. A rank stores nothing before that."""
        wait_until(
            lambda: len(set(re.findall(r"PID(\d+)\].* akv: fingerprint parts", self.read_log()))) >= ranks,
            f"the keys of {self.name}",
            processes=[self],
        )

    def check_log(self) -> None:
        """Fail if the server has logged an exception since its startup or the last check."""
        unchecked = self._checked
        self._checked = LogMark(self)
        assert_no_exception(unchecked.read(), "Traceback")

    def complete(self, prompt: list[int], max_tokens: int = 4, **fields: object) -> Completion:
        """Run a greedy completion. `fields` are added to the request body."""
        return _completion(self._generate(prompt, max_tokens, fields), max_tokens)

    def complete_batch(self, prompts: list[list[int]], max_tokens: int = 4) -> list[Completion]:
        """Submit greedy completions in one request, so that they join the queue at once and in order."""
        return [_completion(reply, max_tokens) for reply in self._generate(prompts, max_tokens, {})]

    def _generate(self, input_ids: object, max_tokens: int, fields: dict[str, object]) -> Any:
        sampling = {"temperature": 0, "max_new_tokens": max_tokens, "ignore_eos": True}
        body = {"input_ids": input_ids, "sampling_params": sampling, "return_logprob": True, **fields}
        return json.loads(self.call("POST", "/generate", body))

    def drop_local_cache(self) -> None:
        """Wait until no transfer holds a page, then empty the device pool and the host pool."""
        self.call("POST", "/flush_cache?timeout=120")

    def scrape(self) -> str:
        """Return the text of `/metrics`.

        SGLang answers 503 if its helper process needs more than 5 s to render, and expects another scrape.
        """

        def attempt() -> str | None:
            status, text = self.request("GET", "/metrics", None)
            assert status in (HTTPStatus.OK, HTTPStatus.SERVICE_UNAVAILABLE), f"{text}; see {self.log_file}"
            return text if status == HTTPStatus.OK else None

        return wait_until(attempt, f"{self.name} to render its metrics", DEFAULT_TIMEOUT, [self])

    def metric(self, name: str) -> float:
        """Return the sum of all series of `sglang:<name>`."""
        lines = [line for line in self.scrape().splitlines() if line.startswith(f"sglang:{name}")]
        families = text_string_to_metric_families("\n".join(lines))
        return sum(sample.value for family in families for sample in family.samples)
