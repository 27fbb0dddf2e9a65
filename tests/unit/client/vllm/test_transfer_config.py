"""`akv run` combines akv with the other connectors of a vLLM command."""

from __future__ import annotations

import json
import shlex
from typing import Any

import pytest
from akv_client.attach.engines import AttachError, attach

SERVE = ["vllm", "serve", "M"]
EXTRA = "kv_connector_extra_config"
TIMEOUT = ["--shutdown-timeout", "20"]
AKV = json.loads(attach(SERVE, {})[-1])
NIXL = {"kv_connector": "NixlConnector", "kv_role": "kv_producer"}
BYTES = {"cpu_bytes_to_use": 3 << 29}
REPLIES = {"offload_prompt_only": False}
TIER = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", EXTRA: BYTES | REPLIES}
SIZE = "--kv-offloading-size 1.5"


def flag(config: object) -> str:
    return shlex.join(["--kv-transfer-config", json.dumps(config)])


def multi(*children: object, **extra: object) -> dict[str, Any]:
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        EXTRA: {"connectors": [*children], **extra},
    }


def wrapped(*children: object) -> dict[str, Any]:
    return multi(*children, load_policy="range_aware") | {"kv_load_failure_policy": "recompute"}


def combine(flags: str, version: str = "") -> Any:
    """Return the new `--kv-transfer-config`, and require that only unrelated flags are left beside it."""
    attached = attach([*SERVE, *shlex.split(flags), "--port", "1"], {}, version=version)
    assert attached[:-1] == [*SERVE, "--port", "1", *TIMEOUT, "--kv-transfer-config"]
    assert attach(attached, {}, version=version) == attached
    return json.loads(attached[-1])


@pytest.mark.parametrize(
    ("flags", "others"),
    [
        (flag(NIXL), [NIXL]),
        (f"{flag(TIER)} --kv_transfer={shlex.quote(json.dumps(NIXL))}", [NIXL]),
        (
            f"--kv-transfer-config.kv_connector NixlConnector "
            f"--kv_transfer_config.kv_role=kv_producer {flag(TIER)}",
            [NIXL],
        ),
        (flag(TIER), [TIER]),
        (SIZE, [TIER]),
        ("--kv-offloading-size 9 --kv_offloading_size=1.5 --kv-offloading-backend native", [TIER]),
        (f"{SIZE} {flag(NIXL)}", [NIXL, TIER]),
        (f"{SIZE} {flag(AKV)}", [TIER]),
        (f"{SIZE} {flag(multi(AKV, NIXL))}", [NIXL, TIER]),
        (flag(multi(NIXL, TIER)), [NIXL, TIER]),
        (flag(multi(multi(TIER))), [TIER]),
    ],
)
def test_akv_is_the_last_child_of_one_multi_connector(flags: str, others: list[object]) -> None:
    assert combine(flags) == wrapped(*others, AKV)


@pytest.mark.parametrize("flags", ["", flag({}), "--kv-transfer-config None", "--kv-offloading-size None"])
def test_akv_alone_is_not_wrapped(flags: str) -> None:
    assert combine(flags) == AKV


def test_fields_that_vllm_reads_at_the_top_level_stay_there() -> None:
    child = NIXL | {"kv_connector_module_path": "own", "enable_kv_checksum": True}
    config = combine(flag(child | {"engine_id": "a"}))
    assert config == wrapped(child, AKV) | {"engine_id": "a", "enable_kv_checksum": True}


def test_multi_connector_keeps_its_load_policy_but_must_recompute() -> None:
    config = combine(flag(multi(NIXL, load_policy=None) | {"kv_load_failure_policy": "fail"}))
    assert config == multi(NIXL, AKV, load_policy=None) | {"kv_load_failure_policy": "recompute"}


def test_cpu_tier_keeps_its_dotted_settings() -> None:
    settings = ["a 2k", "b=2K", "c.d true", "e+ x,y", "e+ z", "f lru", "cpu_bytes_to_use 1"]
    flags = " ".join(f"--kv-transfer-config.{EXTRA}.{setting}" for setting in settings)
    extra = {"a": 2000, "b": 2048, "c": {"d": True}, "e": ["x", "y", "z"], "f": "lru"}
    assert combine(f"{flags} {SIZE}") == wrapped(TIER | {EXTRA: extra | BYTES | REPLIES}, AKV)


def test_offloading_size_selects_the_connector_that_vllm_would(monkeypatch: pytest.MonkeyPatch) -> None:
    lmcache = TIER | {"kv_connector": "LMCacheMPConnector", EXTRA: {}}
    assert combine(f"{SIZE} --kv-offloading-backend=lmcache") == wrapped(lmcache, AKV)
    monkeypatch.setenv("VLLM_USE_SIMPLE_KV_OFFLOAD", "1")
    assert combine(SIZE) == wrapped(TIER | {"kv_connector": "SimpleCPUOffloadConnector", EXTRA: BYTES}, AKV)


def test_cpu_tier_stores_replies_if_akv_does_unless_it_has_its_own_setting() -> None:
    prompts_only = {"offload_prompt_only": True}
    tier = TIER | {EXTRA: BYTES | prompts_only}
    assert combine(flag(tier)) == wrapped(tier, AKV)
    akv = AKV | {EXTRA: prompts_only}
    assert combine(f"{SIZE} {flag(akv)}") == wrapped(tier, akv)


@pytest.mark.parametrize("nixl", [NIXL, json.dumps(NIXL)])
def test_flags_of_a_config_file_are_overridden(nixl: object) -> None:
    config = {"kv_transfer_config": nixl, "kv-offloading-size": 1.5}
    attached = attach(SERVE, {}, config)
    assert attached[:-1] == [*SERVE, *TIMEOUT, "--kv-offloading-size", "None", "--kv-transfer-config"]
    assert json.loads(attached[-1]) == wrapped(NIXL, TIER, AKV)
    assert attach(attached, {}, config) == attached


def test_dotted_keys_of_a_config_file_are_refused() -> None:
    with pytest.raises(AttachError, match="nested mapping"):
        attach(SERVE, {}, {"kv-transfer-config.kv_connector": "NixlConnector"})


@pytest.mark.parametrize("version", ["0.26.0", "0.32.1+cpu"])
def test_cpu_tier_that_can_store_wrong_kv_is_refused(version: str) -> None:
    for flags in (SIZE, flag(TIER), flag(multi(TIER, AKV)), f"{SIZE} {flag(AKV)}"):
        with pytest.raises(AttachError, match="cannot run the CPU tier"):
            combine(flags, version)
    assert combine("", version) == AKV


@pytest.mark.parametrize("version", ["0.33.0", "0.34.1+cpu", "0.1.dev15830", "dev"])
def test_cpu_tier_of_a_later_or_unknown_release_is_combined(version: str) -> None:
    assert combine(SIZE, version) == wrapped(TIER, AKV)


@pytest.mark.parametrize("version", ["0.26.0", "0.31.0", "0.35.0"])
def test_nixl_is_combined_in_every_release(version: str) -> None:
    assert combine(flag(NIXL), version) == wrapped(NIXL, AKV)


@pytest.mark.parametrize(
    "flags",
    [
        "--kv-transfer-config {",
        flag([]),
        flag(NIXL | {EXTRA: 1}),
        flag({"kv_connector": "MultiConnector"}),
        flag(multi("NixlConnector")),
        "--kv-offloading-size 8G",
        "--kv-offloading-size inf",
        f"{SIZE} --kv-offloading-backend other",
    ],
)
def test_invalid_flag_is_named(flags: str) -> None:
    with pytest.raises(AttachError, match="--kv-"):
        combine(flags)
