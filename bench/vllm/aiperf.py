"""Multi-turn load from NVIDIA's AIPerf, spread over replicas by vLLM's router.

Given several URLs, AIPerf would keep each conversation on one replica. The router instead sends each request
to the next replica.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.progress import MofNCompleteColumn, Progress

from akv.cli.local.process import Process, wait_until
from bench.results import REPO_ROOT, require
from bench.rivals.install import engine_python, run_command
from bench.vllm.ports import HOST, server_port
from bench.vllm.server import VllmServer

WHEELS = ("aiperf==0.13.0", "vllm-router==0.1.17")

_BLOCK_TOKENS = 128
_RUN_TIMEOUT = 3600.0


@dataclass(frozen=True)
class Workload:
    """Interleaved conversations. Each request repeats the earlier messages and the model's replies.

    Lengths are in tokens and exclude the chat template. The first message is a prefix that all conversations
    share, then a document; both are multiples of 128. `prefill_concurrency` requests at a time wait for their
    first token.
    """

    conversations: int
    turns: int
    shared_tokens: int
    document_tokens: int
    message_tokens: int = 128
    reply_tokens: int = 16
    prefill_concurrency: int = 2
    seed: int = 1

    @property
    def requests(self) -> int:
        return self.conversations * self.turns

    def trace(self) -> Iterator[dict[str, Any]]:
        """Yield one record per request in Mooncake's format, for which AIPerf generates text."""
        block_ids = itertools.count()
        shared = list(itertools.islice(block_ids, self.shared_tokens // _BLOCK_TOKENS))
        for number in range(self.conversations):
            turn = {"session_id": f"conversation-{number}", "output_length": self.reply_tokens}
            blocks = [*shared, *itertools.islice(block_ids, self.document_tokens // _BLOCK_TOKENS)]
            yield turn | {
                "timestamp": number,
                "input_length": len(blocks) * _BLOCK_TOKENS,
                "hash_ids": blocks,
            }
            yield from [turn | {"input_length": self.message_tokens}] * (self.turns - 1)


@dataclass(frozen=True)
class Request:
    """A completed request. `replica` is the `system_fingerprint` of its response."""

    conversation: str
    turn: int
    replica: str
    prompt_tokens: int
    ttft_ms: float


@dataclass(frozen=True)
class Report:
    """AIPerf's own summary by metric, and the requests of each conversation in order."""

    summary: dict[str, Any]
    conversations: list[list[Request]]

    @property
    def requests(self) -> list[Request]:
        return list(itertools.chain.from_iterable(self.conversations))


class LoadGenerator:
    """Installs AIPerf and the router into a virtual environment in `directory`, and runs them."""

    def __init__(self, directory: Path) -> None:
        self._bin = directory.resolve() / "bin"
        if not self._bin.exists():
            print(f"Installing {' and '.join(WHEELS)} into {directory}", flush=True)
            run_command(engine_python(), "-m", "venv", "--without-pip", directory)
        run_command(REPO_ROOT / "tools/uv", "pip", "install", "--python", self._bin / "python", *WHEELS)

    def run(self, workload: Workload, model: str, replicas: Sequence[VllmServer], output: Path) -> Report:
        """Send the workload round-robin to running replicas, and leave logs and exports in `output`.

        Raises:
            BenchmarkError: A request failed.
            LocalClusterError: A process exited, or the run took more than an hour.
        """
        output.mkdir(parents=True, exist_ok=True)
        port, trace = server_port(), output / "trace.jsonl"
        trace.write_text("".join(f"{json.dumps(record)}\n" for record in workload.trace()))
        router_command = (
            *(self._bin / "vllm-router", "--policy", "round_robin", "--disable-retries"),
            *("--host", HOST, "--port", port, "--prometheus-host", HOST, "--prometheus-port", server_port()),
            *("--worker-startup-check-interval", 1, "--worker-urls", *(replica.url for replica in replicas)),
        )
        aiperf_command = (
            *(
                "/usr/bin/env",
                "HF_HUB_DISABLE_TELEMETRY=1",
                self._bin / "aiperf",
                "profile",
                "--model",
                model,
            ),
            *("--url", f"http://{HOST}:{port}", "--endpoint-type", "chat", "--streaming"),
            *("--input-file", trace, "--custom-dataset-type", "mooncake_trace"),
            *("--isl-block-size", _BLOCK_TOKENS, "--random-seed", workload.seed),
            # Only a fixed schedule serves the conversations round-robin. --concurrency prefers conversations
            # that have already begun.
            *("--fixed-schedule", "--prefill-concurrency", workload.prefill_concurrency),
            # Special tokens are kept, because AIPerf's TTFT ignores a token that has no text.
            *("--extra-inputs", "temperature:0", "ignore_eos:true", "skip_special_tokens:false"),
            *("--use-server-token-count", "--no-gpu-telemetry", "--no-server-metrics", "--ui", "simple"),
            *(
                "--workers-max",
                1,
                "--record-processors",
                1,
                "--export-level",
                "raw",
                "--artifact-dir",
                output,
            ),
        )
        with Process("vllm-router", router_command, output / "router.log") as router:
            wait_until(lambda: "Starting server on" in router.read_log(), "the router", processes=[router])
            with Process("aiperf", aiperf_command, output / "aiperf.log") as aiperf:
                _follow(aiperf, workload, replicas, router)
        return _read_report(output, workload)


def _follow(aiperf: Process, workload: Workload, replicas: Sequence[VllmServer], router: Process) -> None:
    def completed() -> float:
        return sum(replica.metric("request_success_total") for replica in replicas)

    before = completed()
    with Progress(*Progress.get_default_columns(), MofNCompleteColumn()) as progress:
        task = progress.add_task("requests", total=workload.requests)

        def exited() -> bool:
            progress.update(task, completed=completed() - before)
            return not aiperf.running

        wait_until(exited, f"AIPerf (see {aiperf.log_file})", _RUN_TIMEOUT, [router, *replicas], every=5)
    if aiperf.returncode:
        aiperf.check()


def _read_report(output: Path, workload: Workload) -> Report:
    def read_lines(name: str) -> list[Any]:
        return [json.loads(line) for line in (output / name).read_text().splitlines()]

    summary = json.loads((output / "profile_export_aiperf.json").read_text())
    require(
        not summary["error_summary"] and summary["request_count"]["avg"] == workload.requests,
        f"not all {workload.requests} requests succeeded; see the logs in {output}",
    )
    replicas = {}
    for exchange in read_lines("profile_export_raw.jsonl"):
        *_, usage_event, _done = (packet for part in exchange["responses"] for packet in part["packets"])
        replicas[exchange["metadata"]["x_request_id"]] = json.loads(usage_event["value"])[
            "system_fingerprint"
        ]
    requests = [
        Request(
            conversation=record["metadata"]["conversation_id"],
            turn=record["metadata"]["turn_index"],
            replica=replicas[record["metadata"]["x_request_id"]],
            prompt_tokens=record["metrics"]["usage_prompt_tokens"]["value"],
            ttft_ms=record["metrics"]["time_to_first_token"]["value"],
        )
        for record in read_lines("profile_export.jsonl")
    ]
    requests.sort(key=lambda request: (request.conversation, request.turn))
    groups = itertools.groupby(requests, key=lambda request: request.conversation)
    return Report(summary, [list(turns) for _, turns in groups])
