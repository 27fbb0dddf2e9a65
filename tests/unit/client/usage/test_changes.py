"""The comparison of a starting engine with the engines that have filled the cache."""

from typing import Any

import pytest
from akv_client.usage.changes import find_changes

PARTS = {"vllm": "00", "files": "00", "weights": "00", "dtype": "00", "sharding": "00"}
SETTINGS = {"vLLM release": "0.34.0", "model": "llama", "tensor parallel size": "1", "dtype": "bfloat16"}


def earlier(is_running: bool = False, **parts: str) -> dict[str, Any]:
    return {"parts": PARTS | parts, "settings": SETTINGS, "is_running": is_running}


@pytest.mark.parametrize(
    ("parts", "settings", "expected"),
    [
        (["vllm"], {"vLLM release": "0.36.0"}, ["vLLM release 0.34.0 → 0.36.0"]),
        (["sharding"], {"tensor parallel size": "2"}, ["tensor parallel size 1 → 2"]),
        (["files", "weights", "sharding"], {"model": "qwen"}, ["model llama → qwen"]),
        (["dtype"], {"dtype": "float16", "model": "/moved/llama"}, ["dtype bfloat16 → float16"]),
        (["weights"], {}, ["digest of the weights 00 → ff"]),
        (["vllm"], {}, ["digest of the vLLM code 00 → ff"]),
        ([], {"tensor parallel size": "2"}, []),
    ],
)
def test_only_the_changes_that_alter_the_fingerprint_are_named(
    parts: list[str], settings: dict[str, str], expected: list[str]
) -> None:
    changes = find_changes(PARTS | dict.fromkeys(parts, "ff"), SETTINGS | settings, [earlier()])
    assert list(map(str, changes)) == expected


def test_nothing_has_changed_for_a_known_engine_or_a_second_model() -> None:
    assert not find_changes(PARTS, SETTINGS, [])
    assert not find_changes(PARTS, SETTINGS, [earlier(dtype="ff"), earlier()])
    assert not find_changes(PARTS, SETTINGS, [earlier(is_running=True, weights="ff")])


def test_weights_that_are_not_hashed_yet_are_no_change() -> None:
    parts = {part: digest for part, digest in PARTS.items() if part != "weights"}
    assert not find_changes(parts, SETTINGS, [earlier()])
    [change] = find_changes(parts | {"dtype": "ff"}, SETTINGS | {"dtype": "float16"}, [earlier()])
    assert change == ("dtype", "bfloat16", "float16")


def test_the_most_similar_engine_is_compared() -> None:
    history = [earlier(files="aa", weights="aa"), earlier(vllm="bb")]
    assert list(map(str, find_changes(PARTS, SETTINGS, history))) == ["digest of the vLLM code bb → 00"]
