"""Input validation of the `akv` command, and the demo's overall verdict."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from akv.cli.commands.demo import Report
from tests.support.akv_command import run_akv, write_trace


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("serve unmounted/", "does not exist"),
        ("serve --force", "name them"),
        ("serve --dir /proc/akv", "--dir"),
        ("serve --prepare --dir .", "needs the drives"),
        ("serve --card-address rdma://0.0.0.0", "one interface"),
        ("serve --capacity lots", "such as 512M"),
        ("serve --capacity 1K", "at least 16 MiB"),
        ("serve --capacity 1.5", "such as 512M"),
        ("serve --dir new --capacity 9999T", "has space for"),
        ("serve --dir . bad.jsonl", "holds other data"),
        ("serve --group no-such-group", "no group"),
        ("serve --cluster-dir .", "AWC_DHCHAP_SECRET_FILE"),
        ("serve --dir . --config missing.yaml", "missing.yaml"),
        ("serve --validate-config --metrics nowhere", "metrics"),
        ("serve --dir . --no-drives", "set cluster_hostname"),
        ("serve --dir bad.jsonl", "cannot create directory"),
        ("serve --dir " + "x" * 100, "too long"),
        ("serve --card-address nowhere", "nowhere"),
        ("run --image x vllm serve M", "needs --print-docker"),
        ("run -o socket=/x vllm serve M", "with --socket"),
        ("run --dir . --socket x vllm serve M", "not both"),
        ("run --socket x --print-docker vllm serve M", "start the gateway first"),
        ("size --trace short.jsonl --workload chat", "conflicts with --trace"),
        ("size --kv-cache-dtype int3", "expected one of auto"),
        ("demo --requests 10", "from 50 to"),
        ("demo --requests x", "got 'x'"),
        ("demo --block-bytes 1", "at least 64 B"),
        ("demo --block-bytes 1.5Mi", "at most 1 MiB"),
        ("demo --trace missing.jsonl", "missing.jsonl"),
        ("demo --trace bad.jsonl", "bad.jsonl:1: Invalid JSON"),
        ("demo --trace short.jsonl", "at least 50 requests"),
        ("replay --trace /dev/null", "is empty"),
        ("replay --secret-file bad.jsonl", "64 hexadecimal digits"),
        ("replay --socket /missing.sock", "/missing.sock"),
    ],
)
def test_bad_input_is_explained(
    short_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: str,
    message: str,
) -> None:
    monkeypatch.chdir(short_path)
    Path("bad.jsonl").write_text("no\n")
    write_trace(Path("short.jsonl"), [[0, 1]])
    assert run_akv(*command.split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    "command", ["stats", "status", "dashboard", "namespace list", "namespace clear chat"]
)
def test_directory_without_a_cache_is_named_by_option_or_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    monkeypatch.setenv("AKV_DIR", "/variable")
    assert run_akv(*command.split()) == 3
    assert "/variable does not exist" in capsys.readouterr().err
    assert run_akv(*command.split(), "--dir=/option") == 3
    assert "/option does not exist" in capsys.readouterr().err
    assert run_akv(*command.split(), "--dir", Path(__file__).parent) == 3
    output = capsys.readouterr()
    assert (output.out, "holds no cache" in output.err) == ("", True)


@pytest.mark.parametrize("arguments", [("chat", "--tenant=a:b"), ("chat", "--tenant="), ("",), ("a\x1fb",)])
def test_invalid_name_to_clear_is_a_usage_error(arguments: tuple[str, ...]) -> None:
    assert run_akv("namespace", "clear", "--dir=/option", *arguments) == 2


def test_prune_refuses_a_directory_without_a_cache() -> None:
    assert run_akv("namespace", "prune", "--yes", "--dir=/option") == 2


def test_gateway_of_a_cluster_is_not_reported_as_stopped(
    short_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.create_server(str(short_path / "gateway.sock"), family=socket.AF_UNIX):
        assert run_akv("status", "--dir", short_path) == 3
    assert "clustercli" in capsys.readouterr().err


def test_serve_takes_its_directory_from_the_variable(
    short_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AKV_DIR", str(short_path / "server"))
    assert run_akv("serve", "--prepare", "--capacity=16M", short_path) == 0
    assert (short_path / "server/drives.json").exists()


def test_capacity_may_have_a_fraction(short_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    drive = short_path / "drive"
    drive.mkdir()
    assert run_akv("serve", "--prepare", "--dir", short_path / "server", "--capacity=0.0625Gi", drive) == 0
    assert "64 MiB" in capsys.readouterr().out


@pytest.mark.parametrize("name", ["drives.json", "status.prom"])
def test_a_new_directory_keeps_the_users_files(
    short_path: Path, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    (short_path / name).write_text("{}")
    (short_path / "drive").mkdir()
    assert run_akv("serve", "--prepare", "--dir", short_path, "--capacity=16M", short_path / "drive") == 2
    assert f"{name} was not created by akv" in capsys.readouterr().err
    assert (short_path / name).read_text() == "{}"


def test_corrupt_state_is_explained(short_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (short_path / "server").mkdir()
    (short_path / "drives.json").write_text("{")
    assert run_akv("serve", "--dir", short_path, "--capacity", "16M") == 2
    assert "drives.json is corrupt" in capsys.readouterr().err


@pytest.mark.parametrize(("command", "text"), [("--version", "akv "), ("demo --help", "Exit codes")])
def test_help_and_version(capsys: pytest.CaptureFixture[str], command: str, text: str) -> None:
    assert run_akv(*command.split()) == 0
    assert text in capsys.readouterr().out


def test_demo_passes_only_if_every_check_ran_and_no_block_was_wrong() -> None:
    report = Report(trace="synthetic", requests=50, block_bytes=64)
    for check in report.checks:
        assert not report.passed
        check.passed = True
    assert report.passed
    assert not report.model_copy(update={"wrong_blocks": 1}).passed
    assert not report.model_copy(update={"failure": "a card exited"}).passed
