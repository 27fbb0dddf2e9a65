"""How `akv run` finds a gateway, and its `docker run` line. tests/k8s runs that line."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from akvcli.launch import container, gateway_socket
from akvcli.launch.gateway_socket import find_gateway
from controlplane.base.server_paths import ServerPaths
from tests.support.akv_command import run_akv

Listen = Callable[[Path], socket.socket]


@pytest.fixture
def listen() -> Iterator[Listen]:
    with ExitStack() as stack:

        def create(path: Path) -> socket.socket:
            path.parent.mkdir(exist_ok=True)
            server = stack.enter_context(socket.socket(socket.AF_UNIX))
            server.bind(str(path))
            server.listen()
            return server

        yield create


def test_running_gateway_is_preferred(
    short_path: Path, listen: Listen, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, system = (ServerPaths.inside(short_path / name) for name in ("own", "system"))
    monkeypatch.delenv("AKV_GATEWAY_SOCKET", raising=False)
    monkeypatch.setattr(gateway_socket, "default_paths", lambda: own)
    monkeypatch.setattr(gateway_socket, "SYSTEM_PATHS", system)
    with pytest.raises(ValueError, match="start `akv serve`"):
        find_gateway(None, None)

    own.state.mkdir()
    assert find_gateway(None, None) == own.gateway_socket
    system.state.mkdir()
    assert find_gateway(None, None) == system.gateway_socket
    with listen(own.gateway_socket):
        assert find_gateway(None, None) == own.gateway_socket
        listen(system.gateway_socket)
        assert find_gateway(None, None) == own.gateway_socket
    assert find_gateway(None, None) == system.gateway_socket


def test_named_gateway_need_not_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AKV_GATEWAY_SOCKET", "/variable.sock")
    assert find_gateway(None, None) == Path("/variable.sock")
    assert find_gateway(Path("flag.sock"), None) == tmp_path / "flag.sock"
    assert find_gateway(None, Path("server")) == tmp_path / "server/gateway.sock"


@pytest.mark.parametrize(
    ("engine", "image"), [("vllm", "vllm/vllm-openai:v0.36.0"), ("sglang", "lmsysorg/sglang:v1.0.1")]
)
def test_docker_line_has_all_that_the_command_needs(
    short_path: Path,
    listen: Listen,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    engine: str,
    image: str,
) -> None:
    monkeypatch.chdir(short_path)
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    monkeypatch.setenv("XDG_CACHE_HOME", str(short_path / "cache"))
    monkeypatch.setattr(container, "HF_HOME", str(short_path / "hub"))
    gateway = short_path / "sockets/main.sock"
    listen(gateway)
    (short_path / "my model").mkdir()
    (short_path / "key").touch()
    arguments = ["--option", f"secret_file={short_path}/key", engine, "serve", "my model", "--root-path", "/"]

    assert run_akv("run", "--print-docker", "--socket", gateway, *arguments) == 0

    line = capsys.readouterr().out
    assert "hf_secret" not in line
    words = shlex.split(line.replace("\\\n", ""))
    assert words[words.index(image) + 1 :] == arguments
    pairs = set(pairwise(words))
    assert {value.partition(":")[0] for flag, value in pairs if flag == "-v"} == {
        "akv-file-hashes",
        *(
            f"{short_path}/{name}"
            for name in ("hub", "my model", "key", "sockets", "cache/akv/client/current")
        ),
    }
    assert {
        ("-w", str(short_path)),
        ("-e", "AKV_GATEWAY_SOCKET=/run/akv/main.sock"),
        ("--group-add", str(gateway.stat().st_gid)),
    } <= pairs
    assert (short_path / "hub").is_dir()


@pytest.mark.parametrize(("mode", "warns"), [(0o700, True), (0o710, False), (0o755, False)])
def test_directory_that_other_users_cannot_enter_is_named(
    short_path: Path,
    listen: Listen,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    mode: int,
    warns: bool,
) -> None:
    monkeypatch.setattr(container, "HF_HOME", str(short_path / "hub"))
    listen(short_path / "gateway.sock")
    short_path.chmod(mode)
    assert run_akv("run", "--print-docker", "--dir", short_path, "vllm", "serve", "M") == 0
    assert (f"chmod go+x {short_path}" in capsys.readouterr().err) == warns
