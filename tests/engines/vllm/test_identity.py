"""Settings, Hub models and media, with vLLM's own classes but without a server."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xmlrpc.client import Fault

import pytest

from bench.vllm.server import connector_config, offloading_config
from tests.support.engine_process import EngineProcess
from tests.support.engine_settings import check_classified
from tests.support.hub_cache import add_snapshot
from tests.support.vllm_testbed import VllmTestbed, multi_connector


@pytest.fixture(scope="module")
def driver(testbed: VllmTestbed) -> Iterator[Any]:
    module = "tests.support.vllm_identity_driver"
    with EngineProcess(testbed, "vllm-identity", module, fork_server=testbed.fork_server) as process:
        yield process.wait_ready().rpc


@pytest.mark.gate
def test_every_setting_is_classified(driver: Any, models: Path) -> None:
    llama = str(models / "llama")
    remote_code = {"auto_map": {"AutoTokenizer": "tokenization.Tokenizer"}}
    engines = [
        {"model": llama, "draft": llama, "quantization": "fp8_per_tensor"},
        {"model": str(models / "llava"), "trust_remote_code": True, "hf_overrides": remote_code},
    ]
    read = driver.fingerprinted_settings(engines)
    check_classified(Path(__file__).with_name("settings.txt"), driver.settings(), read)


def test_model_class_of_a_plugin_counts(driver: Any, models: Path) -> None:
    builtin, plugin = driver.plugin_fingerprints(str(models / "llama"))
    assert builtin["code"] != plugin["code"]


@pytest.mark.parametrize(
    "flags",
    [
        {},
        {"revision": "tuned", "draft": "someone/model", "download_dir": "/nonexistent"},
        {"tokenizer": "someone/tokenizer", "hf_config_path": "someone/model"},
        {"trust_remote_code": True, "code_revision": "main"},
    ],
)
def test_hub_model_has_the_same_fingerprint_offline(
    driver: Any, models: Path, tmp_path: Path, flags: dict[str, Any]
) -> None:
    model = shutil.copytree(models / "llama", tmp_path / "model")
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"auto_map": {"AutoTokenizer": "code.Tokenizer"}}))
    cache = tmp_path / "hub"
    add_snapshot(cache, "someone/model", model, commit="1")
    add_snapshot(cache, "someone/model", model, commit="2", branch="tuned")
    add_snapshot(cache, "someone/tokenizer", models / "tokenizer", commit="3")
    offline, online = driver.hub_fingerprints(str(cache), {"model": "someone/model", **flags})
    assert offline == online


def test_only_a_sibling_lets_clients_replace_prompts(driver: Any, models: Path) -> None:
    akv = connector_config()
    tier = offloading_config(1 << 20)
    sibling = {
        "kv_connector": "HandshakeConnector",
        "kv_connector_module_path": "tests.support.vllm_handshake",
        "kv_role": "kv_both",
    }
    configs = [akv, multi_connector(akv), multi_connector(tier, akv), multi_connector(akv, sibling)]
    answers = [driver.can_replace_prompt(str(models / "llama"), config) for config in configs]
    assert answers == [False, False, False, True]


def test_name_of_the_class_is_refused_before_the_model_loads(driver: Any, models: Path) -> None:
    misnamed = connector_config() | {"kv_connector": "AkvConnector"}
    for config in (misnamed, multi_connector(misnamed)):
        with pytest.raises(Fault, match='"kv_connector": "OffloadingConnector"'):
            driver.can_replace_prompt(str(models / "llama"), config)


@pytest.fixture
def media(driver: Any, models: Path) -> Any:
    """The driver, with a new `MediaIdentifier`."""
    driver.start_media(str(models / "llava"))
    return driver


def test_only_requests_with_new_media_wait_for_a_hash(media: Any) -> None:
    assert not media.send_images([("a", 1)])
    media.media_digests()
    assert not media.send_images([("a", 1), ("b", 2)])
    assert not media.send_images([("b", 2)])
    assert media.send_images([("a", 1)])
    assert media.send_images([])
    [a], both, [b], again, none = media.media_digests()
    assert (both, again, none) == ([a, b], [a], [])
    assert a != b


def test_uuid_becomes_ambiguous_before_its_second_content_may_run(media: Any) -> None:
    media.send_images([("a", 1), ("b", 2), ("c", 1)])
    [[a, b, c]] = media.media_digests()
    assert c == a
    assert not media.send_images([("c", 2)])
    [_, _, earlier], [later] = media.media_digests()
    assert not {earlier, later} & {a, b}


def test_forgotten_uuid_does_not_meet_its_earlier_content_in_vllms_caches(media: Any) -> None:
    """Those would give a request the KV of the first image, which it would store as that of the second."""
    media.send_images([("a", 1), ("b", 2)])
    [[first, second]] = media.media_digests()
    names = media.media_names()
    for _ in range(2):
        media.send_other_images(1 << 16)
        media.send_images([("a", 2), ("b", 1)])
        assert media.media_digests()[-1] == [second, first]
        assert not set(media.media_names()) & set(names)
        names += media.media_names()


def test_media_that_cannot_be_hashed_are_not_shared(media: Any) -> None:
    media.send_images([("a", -1), ("b", -1)])
    media.send_images([("c", 1), ("d", 1)])
    failed, hashed = media.media_digests()
    assert (len(set(failed)), len(set(hashed))) == (2, 1)
