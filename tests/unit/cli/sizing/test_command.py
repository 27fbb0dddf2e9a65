"""`akv size` from its arguments to its output."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from akv.cli.sizing.config_file import ModelFiles, read_files
from akv.cli.sizing.full_card import full_card
from bench.model_configs import CONFIGS
from tests.support.akv_command import run_akv, write_conversations, write_trace
from tests.support.model_configs import MODELOPT_FILE, write_model
from tests.support.runbook import read_section
from tests.support.saved_files import each_way_to_save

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
    report = json.loads(size("--json"))
    assert (report["requests_per_s"], report["unlimited_hit_ratio"]) == (1.6, 0.5)
    assert report["sufficient_bytes"] == 24 << 30, "eight conversations take 15.6 GiB, without the garbage"
    smallest, *_, largest = report["curve"]
    assert smallest["hit_ratio"] == smallest["read_bytes_per_s"] == 0
    assert smallest["write_bytes_per_s"] == pytest.approx(160 * (BLOCK_BYTES + 192))
    assert largest["read_bytes_per_s"] == pytest.approx(80 * BLOCK_BYTES)
    daily_stores = 80 * (BLOCK_BYTES + 192) * 86_400
    for point in (largest, report["on_drives"]):
        daily_writes = daily_stores * full_card(point["capacity_bytes"]).write_amplification
        assert point["drive_writes_per_day"] == pytest.approx(daily_writes / point["capacity_bytes"])
    assert report["endurance_bytes"] == pytest.approx(daily_writes / 3)


def test_small_card_has_more_garbage(size: Size) -> None:
    """The open conversations take 82 % of the drives in both cases."""

    def hit_ratio(scale: int) -> object:
        options = ("--request-rate", 1.6 * scale, "--drives", scale, "--drive-size", "19G")
        return json.loads(size("--json", *options))["on_drives"]["hit_ratio"]

    assert hit_ratio(1) != hit_ratio(100) == 0.5


@pytest.mark.parametrize(
    ("options", "in_memory", "on_drives", "text"),
    [
        (("--host-memory", "4Gi"), 0, 0.5, "50% less prefill"),
        (("--host-memory", "15.7GiB"), 0.5, 0.5, "50% less prefill than with the tier alone"),
        (("--host-memory", "21G"), 0.5, 0.5, "no gain"),
        (("--host-memory", "16G", "--request-rate", 16), 0, 0.5, "50% less prefill"),
        (("--drives", 2, "--drive-size", "1.5G"), 0.5, 0, "no gain"),
    ],
)
def test_drives_are_compared_with_host_memory(
    size: Size, options: tuple[object, ...], in_memory: float, on_drives: float, text: str
) -> None:
    """The open conversations take 15.6 GiB."""
    report = json.loads(size("--json", *options))
    assert report["host_memory_hit_ratio"] == in_memory
    assert report["on_drives"]["hit_ratio"] == on_drives
    assert text in size(*options)


@pytest.mark.parametrize(
    ("memory", "drive", "hit_ratio", "shares", "needed_gib"),
    [
        pytest.param("0", "1T", 0.5, (0, 1), 24, id="no tier"),
        pytest.param("16G", "1T", 0.5, (0, 1), 24, id="the tier gets only a part of the memory"),
        pytest.param("21G", "1T", 0.5, (1, 0), 0, id="memory serves what both hold"),
        pytest.param("21G", "1G", 0.5, (1, 0), 0, id="memory keeps what the drive evicted"),
        pytest.param("16G", "12G", 0, (0, 0), 24, id="capacities do not add up"),
    ],
)
def test_memory_tier_is_in_front_of_the_drives(
    size: Size, memory: str, drive: str, hit_ratio: float, shares: tuple[int, int], needed_gib: int
) -> None:
    """The open conversations take 15.6 GiB."""
    options = ("--host-memory", memory, "--drives", 1, "--drive-size", drive)
    tiered = json.loads(size("--json", *options))["tiered"]
    assert tiered["hit_ratio"] == hit_ratio
    assert (tiered["memory_share"], tiered["drive_share"]) == shares
    assert tiered["needed_drive_bytes"] == needed_gib << 30
    assert tiered["needed_read_bytes_per_s"] == pytest.approx(80 * BLOCK_BYTES if needed_gib else 0)


def test_drives_serve_only_what_the_memory_tier_misses(size: Size, model: Path) -> None:
    """Each prompt has three hits in a row, and a fourth after the seven others have displaced it."""
    prompts = [[[start, start + 100]] for start in range(0, 800, 100)]
    order = sorted(4 * prompts) + prompts
    write_conversations(model / "trace", [(float(time), prompt) for time, prompt in enumerate(order)])
    report = json.loads(size("--json", "--host-memory", "4G"))
    tiered = report["tiered"]
    assert (tiered["memory_share"], tiered["drive_share"]) == pytest.approx((0.75, 0.25))
    assert tiered["gain_over_memory_tier"] == pytest.approx(0.5)
    assert tiered["drive_tokens_per_s"] == pytest.approx(report["hit_tokens_per_s"] / 4)
    assert tiered["needed_read_bytes_per_s"] == pytest.approx(report["on_drives"]["read_bytes_per_s"] / 4)

    text = size("--host-memory", "4G")
    assert "serves 75.0% of the hits" in text
    assert "serve 25.0% of the hits" in text
    assert f"drives of 24 GiB that read {tiered['needed_read_bytes_per_s'] / 1e9:.2f} GB/s" in text


def test_wear_is_an_upper_bound_if_the_tier_is_larger_than_the_drives(size: Size) -> None:
    assert "at most" in size("--drives", 1, "--drive-size", "1G")
    assert "at most" not in size()


def test_text_states_the_assumed_memory(size: Size) -> None:
    text = size()
    assert "a tier of 768 GiB (75% of 1 TiB available)" in text
    assert "only the memory tier" in text
    assert "no memory tier" in size("--host-memory", 0)


@pytest.mark.parametrize("name", ["Llama-3.3-70B", "Qwen3-Next-80B"])
def test_capacity_for_endurance_meets_the_rating(size: Size, model: Path, name: str) -> None:
    write_model(model, CONFIGS[name], {})
    load = ("--request-rate", 20, "--dwpd", 1, "--drives", 1)
    needed = json.loads(size("--json", *load))["endurance_bytes"]
    assert "within the rating of 1" in size(*load, "--drive-size", needed)
    assert "a rating of 1 needs" in size(*load, "--drive-size", int(0.99 * needed))


def test_restore_rate_follows_the_drives_and_the_model(size: Size, model: Path) -> None:
    report = json.loads(size("--json", "--drives", 2, "--drive-bandwidth", 5))
    assert report["restore_tokens_per_s"] == pytest.approx(10e9 / (320 * 1024))
    assert report["hit_tokens_per_s"] == pytest.approx(80 * 64)

    write_model(model, CONFIGS["DeepSeek-V3"], {})
    one, eight = (json.loads(size("--json", "--tensor-parallel-size", gpus)) for gpus in (1, 8))
    assert one["restore_tokens_per_s"] == eight["restore_tokens_per_s"], "the GPUs divide each load"


def test_capacity_follows_the_rate_and_the_dtype(size: Size) -> None:
    assert json.loads(size("--json", "--request-rate", 6.4))["sufficient_bytes"] == 96 << 30
    assert json.loads(size("--json", "--kv-cache-dtype", "fp8"))["sufficient_bytes"] == 12 << 30


def test_checkpoint_chooses_the_dtype_unless_it_is_given(size: Size, model: Path) -> None:
    write_model(model, LLAMA, MODELOPT_FILE)
    assert json.loads(size("--json"))["sufficient_bytes"] == 12 << 30
    assert json.loads(size("--json", "--kv-cache-dtype", "bfloat16"))["sufficient_bytes"] == 24 << 30


def test_bytes_per_token_sizes_any_model(size: Size, model: Path) -> None:
    known = json.loads(size("--json"))
    write_model(model, {"model_type": "new", "is_causal": False}, {})
    given = json.loads(size("--json", "--bytes-per-token", "320K"))
    assert given["curve"] == known["curve"]
    assert "akv refuses" in given["warnings"][0]
    assert run_akv("size", "--bytes-per-token", 1000, "--trace", model / "trace") == 0


@each_way_to_save()
def test_files_are_read_as_editors_save_them(model: Path, save: Callable[[str], bytes]) -> None:
    (model / "config.json").write_bytes(save(json.dumps(LLAMA, indent=1)))
    (model / "hf_quant_config.json").write_bytes(save(json.dumps(MODELOPT_FILE, indent=1)))
    assert read_files(str(model)) == ModelFiles(LLAMA, MODELOPT_FILE)


@pytest.mark.parametrize("name", ["config.json", "hf_quant_config.json"])
@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b'{"a": 1\n "b": 2}', "is not valid JSON: Expecting ',' delimiter: line 2 column 2"),
        (b'{\n"a": "M\xfcller"}', "is not UTF-8 text in line 2"),
        (b"[]", "is not a JSON object"),
    ],
)
def test_syntax_error_names_the_file_and_the_line(model: Path, name: str, content: bytes, cause: str) -> None:
    (model / name).write_bytes(content)
    with pytest.raises(ValueError, match=re.escape(f"{model / name} {cause}")):
        read_files(str(model))


def test_text_has_a_plot(size: Size) -> None:
    rows = {" ".join(line.split()[:2]): line for line in size().splitlines()}
    assert rows["6 GiB"].count("━") == 0 < rows["24 GiB"].count("━")


def test_default_output_fits_one_screen(
    model: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run_akv("size", model) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) < 24
    assert max(map(len, lines)) <= 80


def test_json_keys_are_documented(size: Size) -> None:
    report = json.loads(size("--json"))
    section = read_section("akv size", "reference/json.md")
    keys = {*report, *report["hardware"], *report["curve"][0], *report["tiered"]}
    assert set(re.findall(r"`(\w+)`", section)) == keys


def test_warns_of_too_few_conversations_and_too_long_prompts(size: Size, model: Path) -> None:
    (model / "config.json").write_text(json.dumps(LLAMA | {"max_position_embeddings": 4096}))
    few, long = json.loads(size("--json", "--concurrency", 20))["warnings"]
    assert "--concurrency" in few
    assert "80 prompts exceed" in long


@pytest.mark.parametrize(("workload", "saved"), [("chat", 0.37), ("agent", 0.96)])
def test_built_in_workloads(
    model: Path, capsys: pytest.CaptureFixture[str], workload: str, saved: float
) -> None:
    assert run_akv("size", model / "config.json", "--workload", workload, "--json") == 0
    shares = [point["hit_ratio"] for point in json.loads(capsys.readouterr().out)["curve"]]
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
    assert "trace is not valid JSON: Extra data: line 2" in error(trace)
    assert "arrive at once" in error(model, "--trace", trace)
    write_conversations(trace, [(0.0, [[0, 1]]), (1.0, [[1, 2]])])
    assert "no cache would help" in error(model, "--trace", trace)
    assert "positive number" in error(model, "--request-rate", "nan")
    assert "expected a size" in error(model, "--drive-size", 3.84)
    assert "expected a size" in error(model, "--host-memory", "-1G")
    assert "expected a size" in error(model, "--host-memory", "75%")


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
