"""`akv size` from its arguments to its output."""

from __future__ import annotations

import json
import math
import re
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from akvcli.sizing.config_file import ModelFiles, read_files
from tests.support.akv_command import run_akv, write_conversations, write_trace
from tests.support.model_configs import CONFIGS, MODELOPT_FILE, write_model
from tests.support.paths import REPO_ROOT

LLAMA = CONFIGS["Llama-3.3-70B"]
BLOCK_BYTES = 64 * 320 * 1024
Size = Callable[..., str]


@pytest.fixture
def model(tmp_path: Path) -> Path:
    (tmp_path / "config.json").write_text(json.dumps(LLAMA))
    return tmp_path


@pytest.fixture
def size(model: Path, capsys: pytest.CaptureFixture[str]) -> Size:
    """Size 40 conversations, 8 at a time, each of which repeats its 100 blocks after 10 seconds."""
    trace = write_conversations(model / "trace", *[[(0.0, [[0, 100]]), (10.0, [[0, 100]])]] * 40)

    def run(*options: object) -> str:
        assert run_akv("size", model, "--trace", trace, "--concurrency", 8, *options) == 0
        return capsys.readouterr().out

    return run


def test_figures_follow_from_the_workload(size: Size) -> None:
    report = json.loads(size("--json", "--prefill-rate", 5000))
    assert (report["requests_per_s"], report["unlimited_prefill_saved"]) == (1.6, 0.5)
    assert report["break_even_bytes_per_s"] == 5000 * 320 * 1024
    assert report["needed_bytes"]["space"] == 24 << 30, "eight conversations take 18.4 GiB with garbage"
    smallest, *_, largest = report["curve"]
    assert smallest["prefill_saved"] == smallest["read_bytes_per_s"] == 0
    assert smallest["write_bytes_per_s"] == pytest.approx(160 * (BLOCK_BYTES + 192))
    assert largest["read_bytes_per_s"] == pytest.approx(80 * BLOCK_BYTES)
    daily_writes = 1.2 * 80 * (BLOCK_BYTES + 192) * 86_400
    assert largest["drive_writes_per_day"] == pytest.approx(daily_writes / largest["capacity_bytes"])
    assert report["needed_bytes"]["endurance"] == pytest.approx(daily_writes / 3)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (("--engines", 1, "--memory-per-gpu", 32), "--kv-offloading-size 16 to serve 100 %"),
        (("--engines", 2, "--memory-per-gpu", 8, "--tensor-parallel-size", 2), "--kv-offloading-size 8 "),
        (("--engines", 10, "--memory-per-gpu", 32, "--request-rate", 16), "--kv-offloading-size 16 "),
        (("--engines", 1, "--memory-per-gpu", 8), "too small to help"),
        (("--cards", 2), "not needed"),
    ],
)
def test_cpu_tier_pays_if_the_cards_cannot_deliver_the_restores(
    size: Size, options: tuple[object, ...], advice: str
) -> None:
    """The open conversations take 15.6 GiB, and restore 1.7 GB/s."""
    slow_card = ("--cards", 1, "--drives-per-card", 1, "--drive-read-bandwidth", 1)
    assert advice in " ".join(size(*slow_card, *options).split())


def test_engines_suffice_to_prefill_the_misses(size: Size) -> None:
    assert json.loads(size("--json", "--prefill-rate", 1000))["engines"] == 6, "they are 5,120 tokens/s"


@pytest.mark.parametrize(
    ("options", "limit", "capacity", "drives", "cards"),
    [
        ((), "endurance", "56 TiB", 17, 4),
        (("--drives-per-card", 1), "endurance", "56 TiB", 17, 17),
        (("--drives-per-card", 8), "endurance", "56 TiB", 32, 4),
        (("--cards", 1), "endurance", "56 TiB", 17, 3),
        (("--link-speed", 1), "endurance", "56 TiB", 17, 15),
        (("--dwpd", 1), "endurance", "160 TiB", 46, 6),
        (("--dwpd", 3000), "endurance", "64 GiB", 4, 4),
        (("--dwpd", 10_000), "space", "24 GiB", 4, 4),
        (("--drive-bandwidth", 0.1), "bandwidth", "144 TiB", 42, 6),
        (("--drive-read-bandwidth", 0.1), "bandwidth", "144 TiB", 42, 6),
        (("--drive-bandwidth", 0.1, "--cards", 41), "endurance", "56 TiB", 41, 41),
        (("--drive-size", 30.72), "endurance", "56 TiB", 4, 4),
    ],
)
def test_suggestion_names_its_limit(
    size: Size, options: tuple[object, ...], limit: str, capacity: str, drives: int, cards: int
) -> None:
    options = ("--cards", 4, *options)
    report = json.loads(size("--json", *options))
    assert (report["decided_by"], report["suggested_cards"]) == (limit, cards)
    assert report["suggested_drives"] == drives
    assert report["suggested_bytes"] >= report["needed_bytes"][limit] == max(report["needed_bytes"].values())
    assert f"{capacity} on {drives} drives, decided by {limit}" in size(*options)


@pytest.mark.parametrize(
    ("dwpd", "drives", "cards", "smallest_card"), [(8, 6, 1, 6), (5.5, 9, 2, 4), (3, 17, 3, 5)]
)
def test_defaults_describe_the_cards_of_one_server(
    size: Size, dwpd: float, drives: int, cards: int, smallest_card: int
) -> None:
    report = json.loads(size("--json", "--dwpd", dwpd))
    assert report["suggested_drives"] == drives
    assert report["suggested_cards"] == report["cpu_tier"]["cards"] == cards
    assert report["restore"]["drives"] == smallest_card
    assert report["restore"]["workers"] == 32
    assert "links" not in report["restore"]["stage_bytes_per_s"]


def test_link_speed_implies_a_link(size: Size) -> None:
    assert json.loads(size("--json", "--link-speed", 25))["restore"]["bottleneck"] == "links"


def test_suggestion_for_a_busy_hybrid_model_stays_within_the_rating(size: Size, model: Path) -> None:
    write_model(model, CONFIGS["Qwen3-Next-80B"], {})
    report = json.loads(size("--json", "--request-rate", 20))
    *smaller, suggested = (p for p in report["curve"] if p["capacity_bytes"] <= report["suggested_bytes"])
    assert report["decided_by"] == "endurance"
    assert suggested["drive_writes_per_day"] <= 3 < smaller[-1]["drive_writes_per_day"]


def test_warns_of_more_drives_than_a_cluster_takes(size: Size) -> None:
    def warnings(*options: object) -> list[str]:
        return list(json.loads(size("--json", *options))["warnings"])

    assert "at most 64 cards" in warnings("--dwpd", 0.3, "--drives-per-card", 1)[-1]
    assert "at most 64 cards" not in "".join(warnings("--dwpd", 0.3))
    assert "at most 64 cards" in warnings("--dwpd", 0.03)[-1]


@pytest.mark.parametrize(
    ("options", "seconds", "bottleneck", "pays"),
    [
        # The first two were measured through vLLM's scheduler, with emulated GPUs and drives.
        (("--links", 0, "--drives-per-card", 1), 5.0, "drives", False),
        (("--links", 0), 0.9, "drives", True),
        (("--links", 0, "--workers", 4), 1.8, "gateway", True),
        ((), 1.5, "links", True),
        (("--links", 2, "--link-speed", 25), 5.7, "links", False),
        (("--workers", 4), 3.9, "gateway", False),
        (("--cores", 16), 2.0, "gateway", True),
        (("--cores", 2, "--workers", 32), 7.5, "gateway", False),
        (("--drive-bandwidth", 0.5), 8.8, "drives", False),
    ],
)
def test_restore_is_compared_with_prefill(
    size: Size, options: tuple[object, ...], seconds: float, bottleneck: str, pays: bool
) -> None:
    engine = ("--tensor-parallel-size", 8, "--prefill-rate", 15_000, "--prompt-tokens", 100_000)
    report = json.loads(size("--json", *engine, "--links", 1, "--drives-per-card", 8, *options))
    restore = report["restore"]
    assert restore["seconds"] == pytest.approx(seconds, abs=0.15)
    assert restore["speedup"] == pytest.approx(100 / 15 / restore["seconds"])
    assert (restore["bottleneck"], restore["pays"]) == (bottleneck, pays)
    assert ("too low to pay" in "".join(report["warnings"])) is not pays


def test_restore_reads_one_checkpoint_from_a_suggested_card(size: Size, model: Path) -> None:
    text = " ".join(size("--cards", 4).split())
    assert "the links (4 drives 26.6 GB/s, 1 link 23.8 GB/s, 12 workers 26.7 GB/s)" in text
    write_model(model, CONFIGS["Qwen3-Next-80B"], {})
    report = json.loads(size("--json"))
    layout = report["layout"]
    blocks = math.ceil(6400 / layout["block_tokens"])
    full_attention = blocks * layout["full_chunks"] * layout["chunk_bytes"]
    assert report["restore"]["size_bytes"] == full_attention + report["checkpoint_bytes"]


def test_capacity_follows_the_rate_and_the_dtype(size: Size) -> None:
    assert json.loads(size("--json", "--request-rate", 6.4))["needed_bytes"]["space"] == 96 << 30
    assert json.loads(size("--json", "--kv-cache-dtype", "fp8"))["needed_bytes"]["space"] == 12 << 30


def test_checkpoint_chooses_the_dtype_unless_it_is_given(size: Size, model: Path) -> None:
    write_model(model, LLAMA, MODELOPT_FILE)
    assert json.loads(size("--json"))["needed_bytes"]["space"] == 12 << 30
    assert json.loads(size("--json", "--kv-cache-dtype", "bfloat16"))["needed_bytes"]["space"] == 24 << 30


def test_bytes_per_token_sizes_any_model(size: Size, model: Path) -> None:
    known = json.loads(size("--json"))
    write_model(model, {"model_type": "new", "is_causal": False}, {})
    given = json.loads(size("--json", "--bytes-per-token", 320 * 1024))
    assert given["curve"] == known["curve"]
    assert "akv refuses" in given["warnings"][0]
    assert run_akv("size", "--bytes-per-token", 1000, "--trace", model / "trace") == 0


def test_text_has_a_plot_and_warns_of_small_cards(size: Size, tmp_path: Path) -> None:
    text = size("--cards", 4, "--svg", tmp_path / "size.svg")
    rows = {" ".join(line.split()[:2]): line for line in text.splitlines()}
    assert rows["4 GiB"].count("━") == 0 < rows["24 GiB"].count("━")
    assert "few" in rows["16 GiB"]
    assert "few" not in rows["128 GiB"]
    assert "evicts on its own" in " ".join(text.split())
    assert "few" not in size()
    assert "Suggested" in "".join(ElementTree.parse(tmp_path / "size.svg").getroot().itertext())
    assert 'url("http' not in (tmp_path / "size.svg").read_text()


def test_json_keys_are_documented(size: Size) -> None:
    report = json.loads(size("--json", "--links", 1))
    section = (REPO_ROOT / "docs/deploy/size.md").read_text().partition("## JSON")[2].partition("\n## ")[0]
    assert set(re.findall(r"`(\w+)`", section)) == {
        *report,
        *report["needed_bytes"],
        *report["layout"],
        *report["restore"],
        *report["restore"]["stage_bytes_per_s"],
        *report["curve"][0],
        *report["cpu_tier"],
    }


def test_warns_of_too_few_conversations_and_too_long_prompts(size: Size, model: Path) -> None:
    (model / "config.json").write_text(json.dumps(LLAMA | {"max_position_embeddings": 4096}))
    few, long = json.loads(size("--json", "--cards", 1, "--concurrency", 20))["warnings"]
    assert "--concurrency" in few
    assert "80 prompts exceed" in long


@pytest.mark.parametrize(("workload", "saved"), [("chat", 0.37), ("agent", 0.96)])
def test_built_in_workloads(
    model: Path, capsys: pytest.CaptureFixture[str], workload: str, saved: float
) -> None:
    assert run_akv("size", model / "config.json", "--workload", workload, "--json") == 0
    shares = [point["prefill_saved"] for point in json.loads(capsys.readouterr().out)["curve"]]
    assert shares == sorted(shares)
    assert shares[0] < saved / 2
    assert shares[-1] == pytest.approx(saved, abs=0.02)


def test_useless_input_is_explained(model: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def error(*arguments: object) -> str:
        assert run_akv("size", *arguments) == 2
        return capsys.readouterr().err

    assert "--bytes-per-token" in error()
    assert "neither a file" in error(model / "missing")
    assert "neither a file" in error("missing/config.json")
    trace = write_trace(model / "trace", [[0], [0]])
    assert "not a JSON object" in error(trace)
    assert "arrive at once" in error(model, "--trace", trace)
    write_conversations(trace, [(0.0, [[0, 1]]), (1.0, [[1, 2]])])
    assert "no cache would help" in error(model, "--trace", trace)
    assert "positive number" in error(model, "--request-rate", "nan")
    assert "existing folder" in error(model, "--svg", model / "missing/size.svg")


class Hub(BaseHTTPRequestHandler):
    """Has three gated models, behind a redirect as on Hugging Face."""

    def do_HEAD(self) -> None:
        statuses = {
            "/org/gated/resolve/main/config.json": 307,
            "/org/fp8/resolve/main/config.json": 307,
            "/org/fp8/resolve/main/hf_quant_config.json": 200,
            "/org/huge/resolve/main/config.json": 200,
            "/cached": 200,
        }
        self.send_response(
            statuses.get(self.path, 404) if self.headers["Authorization"] == "Bearer t" else 401
        )
        if statuses.get(self.path) == 307:
            self.send_header("Location", "/cached")
        self.send_header("X-Repo-Commit", "0" * 40)
        self.send_header("ETag", '"1"')
        self.send_header("Content-Length", str(1 << 30 if "huge" in self.path else len(self._content())))
        self.end_headers()

    def do_GET(self) -> None:
        self.do_HEAD()
        self.wfile.write(self._content())

    def _content(self) -> bytes:
        return json.dumps(MODELOPT_FILE if "quant" in self.path else LLAMA).encode()

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[HTTPServer]:
    with HTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}/")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.delenv("HF_TOKEN", raising=False)
        yield server
        server.shutdown()


@pytest.mark.usefixtures("hub")
def test_offline_mode_is_named_as_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(ValueError, match="HF_HUB_OFFLINE is set"):
        read_files("org/fp8")


def test_name_is_downloaded_from_the_hub(hub: HTTPServer, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match=r"401 for org/gated: .*HF_TOKEN"):
        read_files("org/gated")
    monkeypatch.setenv("HF_TOKEN", "t")
    assert read_files("org/gated") == ModelFiles(LLAMA)
    assert read_files("org/fp8") == ModelFiles(LLAMA, MODELOPT_FILE)
    with pytest.raises(ValueError, match="404 for org/missing: check the name"):
        read_files("org/missing")
    with pytest.raises(ValueError, match="org/huge is larger than"):
        read_files("org/huge")
    hub.shutdown()
    hub.server_close()
    with pytest.raises(ValueError, match=r"cannot download org/gated .*config\.json"):
        read_files("org/gated")
