"""The flags that attach akv to an engine, and the client folder."""

from __future__ import annotations

import json
import os
import re
import shlex
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from akv_client.attach import folder as folder_module
from akv_client.attach.engines import AttachError, attach, find_engine, parse_option_words
from akv_client.attach.folder import PROGRAM, publish_client_folder, write_client_folder
from akv_client.attach.launcher import prepare_command

from tests.support.paths import REPO_ROOT


def added(command: str, *options: str, config: dict[str, Any] | None = None) -> list[str]:
    words = shlex.split(command)
    attached = attach(words, parse_option_words(options), config)
    assert attached[: len(words)] == words
    return attached[len(words) :]


@pytest.mark.parametrize(
    ("command", "engine"),
    [
        ("vllm serve M", "vLLM"),
        ("/opt/venv/bin/vllm run-batch -i in.jsonl", "vLLM"),
        ("python3 -m dynamo.vllm --model M", "vLLM"),
        ("python3.12 -u -m vllm.entrypoints.openai.api_server --model M", "vLLM"),
        ("sglang serve M", "SGLang"),
        ("python -m sglang.launch_server --model-path M", "SGLang"),
    ],
)
def test_engine_is_found(command: str, engine: str) -> None:
    assert find_engine(command.split()).name == engine


@pytest.mark.parametrize(
    "command",
    ["", "vllm", "vllm chat", "numactl -N0 vllm serve M", "python serve.py", "python -m", "python -m pip"],
)
def test_other_command_is_refused(command: str) -> None:
    with pytest.raises(AttachError, match="must start with"):
        find_engine(command.split())


@pytest.mark.parametrize("command", ["python job.py --config job.ini", "python3.12 -u -m my.job -m x"])
def test_script_keeps_its_command(command: str) -> None:
    assert prepare_command(command.split(), {}) == command.split()
    with pytest.raises(AttachError, match="kv_connector_extra_config"):
        prepare_command(command.split(), {"namespace": "chat"})


@pytest.mark.parametrize(
    "command", ["python", "python -m vllm.entrypoints.api_server", "python bin/vllm serve M"]
)
def test_engine_without_akvs_flag_is_not_taken_for_a_script(command: str) -> None:
    with pytest.raises(AttachError, match="must start with"):
        prepare_command(command.split(), {})


def test_options_get_the_connectors_types() -> None:
    options = (
        "namespace=2024",
        "model_id=a=b",
        "always_load=true",
        "io_timeout=0.5",
        "checkpoint_interval=4096",
    )
    *_, flag, config = added("vllm serve M", *options)
    assert flag == "--kv-transfer-config"
    assert json.loads(config)["kv_connector_extra_config"] == {
        "namespace": "2024",
        "model_id": "a=b",
        "always_load": True,
        "io_timeout": 0.5,
        "checkpoint_interval": 4096,
    }


@pytest.mark.parametrize(
    ("command", "option", "message"),
    [
        ("vllm serve M", "namespace", "NAME=VALUE"),
        ("vllm serve M", "namespce=a", "unknown akv option"),
        ("vllm serve M", "always_load=yes", "true or false"),
        ("vllm serve M", "checkpoint_interval=4k", "whole number"),
        ("vllm serve M", "namespace=" + "n" * 129, "128 bytes"),
        ("sglang serve M", "checkpoint_interval=1", "unknown akv option"),
    ],
)
def test_invalid_option_is_refused(command: str, option: str, message: str) -> None:
    with pytest.raises(AttachError, match=message):
        added(command, option)


@pytest.mark.parametrize(
    ("command", "flag"),
    [
        ("vllm serve M --prefix-caching-hash-algo=xxhash_cbor", "--prefix-caching-hash-algo"),
        ("vllm serve M --distributed-executor-backend external_launcher", "--distributed-executor-backend"),
        ("sglang serve M --hicache-storage-backend mooncake", "--hicache-storage-backend"),
        (
            "sglang serve M --hicache-storage-backend-extra-config {}",
            "--hicache-storage-backend-extra-config",
        ),
        ("sglang serve M --disable-radix-cache", "--disable-radix-cache"),
        ("sglang serve M --dllm-algorithm LowConfidence", "--dllm-algorithm"),
        ("sglang serve M --language-only", "--language-only"),
        ("sglang serve M --enable-streaming-session", "--enable-streaming-session"),
        ("sglang serve M --hicache-write-policy write_back", "--hicache-write-policy"),
        ("sglang serve M --hicache-write=write_back", "--hicache-write-policy"),
    ],
)
def test_conflicting_flag_is_refused(command: str, flag: str) -> None:
    with pytest.raises(AttachError, match=f"'s {flag} conflicts with akv; "):
        added(command)


@pytest.mark.parametrize(
    "flags",
    [
        "--kv-cache-dtype fp8 --kv-events-config {}",
        "--distributed-executor-backend ray",
        "--prefix-caching-hash-algo xxhash --prefix-caching-hash-algo sha256",
    ],
)
def test_other_flags_pass(flags: str) -> None:
    assert added(f"vllm serve M {flags}") == added("vllm serve M")


@pytest.mark.parametrize("flag", ["--kv-transfer-config", "--kv-transfer-config.kv_connector_extra_config"])
def test_syntax_error_in_a_json_flag_has_the_parsers_message(flag: str) -> None:
    with pytest.raises(AttachError, match=f"{flag} .*Expecting ':' delimiter: line 1 column 6"):
        prepare_command(["vllm", "serve", "M", flag, '{"a" 1}'], {})


def test_config_file_counts_like_flags(tmp_path: Path) -> None:
    path = tmp_path / "engine.yaml"
    with pytest.raises(AttachError, match="cannot read"):
        prepare_command(["vllm", "serve", "--config", str(path)], {})
    command = ["sglang", "serve", "--config", str(path)]
    invalid = {
        b"port: 1\n\tseed: 2\n": r"character '\\t' that cannot start any token in line 2",
        b"- a": "must be a YAML mapping",
        "port: 1".encode("utf-16"): "not UTF-8 text",
    }
    for content, cause in invalid.items():
        path.write_bytes(content)
        with pytest.raises(AttachError, match=cause):
            prepare_command(command, {})
    path.write_text("hicache_write_policy: 'write_back'\r\n", encoding="utf-8-sig")
    with pytest.raises(AttachError, match="--hicache-write-policy in the --config file"):
        prepare_command(command, {})
    assert prepare_command([*command, "--hicache-write-policy", "write_through"], {})
    path.write_text("# no, disable-radix-cache: true\nenable-lmcache: false\npage-size: 16\nenable: 1\n")
    assert prepare_command(command, {}) == command + added("sglang serve M --page-size=16")


def test_users_page_size_is_kept() -> None:
    assert "--page-size" in added("sglang serve M")
    assert "--page-size" not in added("sglang serve M --page-size 128")


def test_vllm_gets_time_for_its_last_stores() -> None:
    timeout = ["--shutdown-timeout", "20"]
    *defaults, flag, config = added("vllm serve M")
    assert defaults == timeout
    assert added("vllm run-batch -i in.jsonl")[:2] == timeout
    assert added(shlex.join(["vllm", "serve", "M", flag, config])) == timeout


@pytest.mark.parametrize("seconds", [0, 90])
def test_users_shutdown_timeout_is_kept(seconds: int) -> None:
    connector = added("vllm serve M")[-2:]
    assert added(f"vllm serve M --shutdown-timeout {seconds}") == connector
    assert added(f"vllm serve M --shutdown_timeout={seconds}") == connector
    assert added("vllm serve M", config={"shutdown-timeout": seconds}) == connector


def test_flag_that_names_akv_is_kept() -> None:
    command = shlex.join(["vllm", "serve", "M", *added("vllm serve M", "namespace=mine")])
    assert added(command) == []
    with pytest.raises(AttachError, match="already"):
        added(command, "namespace=other")


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_manual_shows_the_flags_that_are_added(engine: str) -> None:
    def parse(words: list[str]) -> list[Any]:
        return [json.loads(word) if word.startswith("{") else word for word in words]

    blocks = re.findall(r"```sh\n(.*?)```", (REPO_ROOT / f"docs/guide/{engine}.md").read_text(), re.DOTALL)
    block = next(block for block in blocks if f"akv_client.{engine}" in block)
    words = shlex.split(block.replace("\\\n", ""))
    assert parse(words[words.index("MODEL") + 1 :]) == parse(added(f"{engine} serve MODEL"))


def test_folder_has_only_the_client_and_is_open_to_all_users(tmp_path: Path) -> None:
    folder = tmp_path / "new/folder"
    umask = os.umask(0o077)
    try:
        write_client_folder(folder)
    finally:
        os.umask(umask)
    assert {path.name.partition("-0")[0] for path in folder.iterdir()} == {"akv_client", PROGRAM}
    for path in [folder.parent, *folder.parent.rglob("*")]:
        assert stat.S_IMODE(path.stat().st_mode) == (
            0o755 if path.is_dir() or path.name == PROGRAM else 0o644
        )


def test_engines_that_start_together_get_one_whole_folder(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        [folder] = set(pool.map(publish_client_folder, [tmp_path] * 8))
    assert set(tmp_path.iterdir()) == {folder, tmp_path / "current"}
    assert not list(folder.rglob(".*"))


def test_damaged_folder_is_repaired(tmp_path: Path) -> None:
    folder = publish_client_folder(tmp_path)
    emptied = folder / "akv_client/client.py"
    content = emptied.read_bytes()
    emptied.write_bytes(b"")
    (folder / PROGRAM).unlink()
    assert publish_client_folder(tmp_path) == folder
    assert emptied.read_bytes() == content
    assert os.access(folder / PROGRAM, os.X_OK)


def test_upgrade_leaves_the_folder_of_running_engines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_client_folder(tmp_path / "installed")
    package = tmp_path / "installed/akv_client"
    monkeypatch.setattr(folder_module, "_PACKAGE", package)
    old = publish_client_folder(tmp_path / "published")
    (package / "client.py").write_text("upgraded")
    new = publish_client_folder(tmp_path / "published")
    assert (old / "akv_client/client.py").read_text() != "upgraded"
    assert (new / "akv_client/client.py").read_text() == "upgraded"
    assert (tmp_path / "published/current").resolve() == new


def test_bytecode_that_a_full_disk_has_cut_off_is_removed(tmp_path: Path) -> None:
    cache = publish_client_folder(tmp_path) / "akv_client/__pycache__"
    cache.mkdir()
    (cache / "cut.pyc").write_bytes(bytes(8192))
    (cache / "whole.pyc").write_bytes(bytes(8200))
    publish_client_folder(tmp_path)
    assert [path.name for path in cache.iterdir()] == ["whole.pyc"]
