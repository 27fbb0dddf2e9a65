"""The gateway search and the `docker run` line of `akv run`. tests/k8s runs that line."""

from __future__ import annotations

import shlex
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from akv.cli.launch import container, gateway_socket
from akv.cli.launch.gateway_socket import choose_gateway, find_gateway
from controlplane.gateway.server_paths import ServerPaths
from tests.support.akv_command import run_akv

Listen = Callable[[Path], socket.socket]
PrintDocker = Callable[..., tuple[str, str]]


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


@pytest.fixture
def servers(short_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[ServerPaths, ServerPaths]:
    """The paths of the user's and of the system's server. `short_path/unit` stands for the enabled unit."""
    own, system = (ServerPaths.inside(short_path / name) for name in ("own", "system"))
    monkeypatch.delenv("AKV_GATEWAY_SOCKET", raising=False)
    monkeypatch.delenv("AKV_DIR", raising=False)
    monkeypatch.setattr(gateway_socket, "default_paths", lambda: own)
    monkeypatch.setattr(gateway_socket, "SYSTEM_PATHS", system)
    monkeypatch.setattr(gateway_socket, "_ENABLED_UNIT", short_path / "unit")
    return own, system


def test_running_gateway_is_preferred(servers: tuple[ServerPaths, ServerPaths], listen: Listen) -> None:
    own, system = servers
    with listen(own.gateway_socket):
        assert find_gateway(None, None) == own.gateway_socket
        listen(system.gateway_socket)
        assert find_gateway(None, None) == own.gateway_socket
    assert find_gateway(None, None) == system.gateway_socket


@pytest.mark.parametrize("earlier", [(), ("own",), ("system",), ("own", "system")], ids=str)
def test_stopped_gateway_is_awaited_only_if_it_starts_by_itself(
    short_path: Path, servers: tuple[ServerPaths, ServerPaths], listen: Listen, earlier: tuple[str, ...]
) -> None:
    own, system = servers
    for name in earlier:
        listen(short_path / name / "gateway.sock").close()
    with pytest.raises(ValueError, match="start `akv serve`"):
        find_gateway(None, None)
    (short_path / "unit").touch()
    assert find_gateway(None, None) == system.gateway_socket
    listen(own.api_socket)
    assert find_gateway(None, None) == own.gateway_socket


@pytest.mark.usefixtures("servers")
def test_closed_socket_of_another_user_is_not_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway_socket, "connection_error", lambda _: PermissionError())
    with pytest.raises(PermissionError):
        find_gateway(None, None)


def test_named_gateway_need_not_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("AKV_GATEWAY_SOCKET", raising=False)
    monkeypatch.setenv("AKV_DIR", "/variable")
    assert find_gateway(None, None) == Path("/variable/gateway.sock")
    monkeypatch.setenv("AKV_GATEWAY_SOCKET", "/variable.sock")
    assert find_gateway(None, None) == Path("/variable.sock")
    assert find_gateway(Path("flag.sock"), None) == tmp_path / "flag.sock"
    assert find_gateway(None, Path("server")) == tmp_path / "server/gateway.sock"


def test_server_starts_only_if_none_is_running_installed_or_named(
    short_path: Path,
    servers: tuple[ServerPaths, ServerPaths],
    listen: Listen,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    own, system = servers
    named = ServerPaths.inside(short_path / "named")
    assert choose_gateway(None, None, wants_server=False) == (own.gateway_socket, True)
    with listen(system.gateway_socket):
        assert choose_gateway(None, None, wants_server=True) == (system.gateway_socket, False)
    (short_path / "unit").touch()
    assert choose_gateway(None, None, wants_server=True) == (system.gateway_socket, False)
    assert choose_gateway(named.gateway_socket, None, wants_server=True) == (named.gateway_socket, False)
    for wanted in (False, True):
        assert choose_gateway(None, named.state, wants_server=wanted) == (named.gateway_socket, wanted)
    monkeypatch.setenv("AKV_DIR", str(named.state))
    assert choose_gateway(None, None, wants_server=False) == (named.gateway_socket, False)
    named.state.mkdir()
    named.engines_lock.touch()
    assert choose_gateway(None, None, wants_server=False) == (named.gateway_socket, True)


@pytest.fixture
def print_docker(
    short_path: Path, listen: Listen, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> PrintDocker:
    """Runs `akv run --print-docker` in `short_path`, for a gateway at `sockets/main.sock`."""
    monkeypatch.chdir(short_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(short_path / "cache"))
    monkeypatch.setattr(container, "HF_HOME", str(short_path / "hf"))
    monkeypatch.setattr(container, "HF_HUB_CACHE", str(short_path / "hf/hub"))
    listen(short_path / "sockets/main.sock")
    (short_path / "gateway.sock").symlink_to("sockets/main.sock")

    def run(*arguments: str) -> tuple[str, str]:
        assert run_akv("run", "--print-docker", "--dir", short_path, *arguments) == 0
        return capsys.readouterr()

    return run


def docker_pairs(line: str) -> set[tuple[str, str]]:
    """Return each word of a line with its successor."""
    return set(pairwise(shlex.split(line.replace("\\\n", ""))))


@pytest.mark.parametrize(
    ("command", "image"),
    [
        ("vllm serve 'my model'", "vllm/vllm-openai:v0.36.0"),
        ("sglang serve '--model-path=my model'", "lmsysorg/sglang:v1.0.1"),
    ],
)
def test_docker_line_mounts_only_what_the_engine_needs(
    short_path: Path, print_docker: PrintDocker, command: str, image: str
) -> None:
    (short_path / "my model").mkdir()
    (short_path / "my model/weights").symlink_to("../blobs/1")
    (short_path / "key").touch()
    (short_path / "tenants").touch()
    options = ["--option", f"secret_file={short_path}/key", "--option", f"tenants={short_path}/tenants"]
    arguments = [*options, *shlex.split(command), "--root-path", "/usr"]

    line, _ = print_docker(*arguments)

    assert line.endswith(f"{image} {shlex.join(arguments)}\n")
    pairs = docker_pairs(line)
    assert {value for flag, value in pairs if flag == "-v"} == {
        f"{short_path}/hf:/huggingface",
        f"{short_path}/sockets:/run/akv:ro",
        f"{short_path}/cache/akv/client/current:/opt/akv/python:ro",
        *(f"{short_path}/{name}:{short_path}/{name}:ro" for name in ("my model", "blobs", "key", "tenants")),
    }
    assert {
        ("-w", str(short_path)),
        ("-e", "AKV_GATEWAY_SOCKET=/run/akv/main.sock"),
        ("--group-add", str((short_path / "gateway.sock").stat().st_gid)),
    } <= pairs
    assert (short_path / "hf/hub").is_dir()


def test_memory_tier_is_refused_where_akv_run_starts_no_server(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_akv("run", "--print-docker", "--memory-tier=off", "vllm", "serve", "M") == 2
    assert "give --memory-tier to that" in capsys.readouterr().err


def test_docker_line_is_refused_if_the_sockets_directory_holds_more(
    short_path: Path, listen: Listen, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(container, "_mount_caches", list)
    for name in ("gateway.sock", "dataplane.sock"):
        listen(short_path / name)
    assert run_akv("run", "--print-docker", "--dir", short_path, "vllm", "serve", "M") == 2
    output, errors = capsys.readouterr()
    assert output == ""
    assert "also holds dataplane.sock" in errors


@pytest.mark.usefixtures("print_docker")
@pytest.mark.parametrize("volume", ["model", "HF_HOME"])
def test_docker_line_is_refused_if_another_volume_contains_the_gateway(
    short_path: Path, volume: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if volume == "HF_HOME":
        monkeypatch.setattr(container, "HF_HOME", str(short_path))
    model = short_path if volume == "model" else "M"
    assert run_akv("run", "--print-docker", "--dir", short_path, "vllm", "serve", model) == 2
    output, errors = capsys.readouterr()
    assert output == ""
    assert f"would mount {short_path}, which contains" in errors


def test_docker_line_keeps_the_engines_variables_and_prints_no_secret(
    print_docker: PrintDocker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2")
    monkeypatch.setenv("VLLM_API_KEY", "private")
    line, _ = print_docker("vllm", "serve", "M")
    assert "private" not in line
    assert {("-e", "CUDA_VISIBLE_DEVICES=2"), ("-e", "VLLM_API_KEY")} <= docker_pairs(line)

    def paste(**variables: str) -> str:
        script = f"docker() {{ printenv VLLM_API_KEY || echo open; }}\n{line}"
        shell = subprocess.run(
            ["/bin/bash", "-c", script],
            env=variables,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return shell.stdout

    assert paste(VLLM_API_KEY="private") == "private\n"
    assert paste() == ""


@pytest.mark.parametrize(("mode", "warns"), [(0o700, True), (0o710, False), (0o755, False)])
def test_directory_that_other_users_cannot_enter_is_named(
    short_path: Path, print_docker: PrintDocker, mode: int, warns: bool
) -> None:
    (short_path / "sockets").chmod(mode)
    _, warnings = print_docker("vllm", "serve", "M")
    assert (f"chmod go+x {short_path}/sockets" in warnings) == warns
