"""The leader's refusals and warnings for profiles and releases that cannot use the cache."""

from __future__ import annotations

import re
from typing import Any

import pytest
from akv_client.compat.releases import newest_release

from controlplane.base.request_errors import InvalidRequest
from controlplane.fleet.agent.engines.recipes import BUILT_IN
from controlplane.fleet.attach import starts_engine
from controlplane.fleet.catalogue import CatalogueError, ModelSpec, Profile, check_model
from controlplane.fleet.leader.api.cache_checks import (
    check_profiles,
    check_releases,
    engine_warnings,
    model_warnings,
)
from controlplane.fleet.leader.store import DesiredEngine
from tests.support.paths import REPO_ROOT

VLLM = newest_release("vLLM")
OLD = [DesiredEngine("vllm", "0.25.0")]
OTHER_CONNECTOR = ("m", "--kv-transfer-config", '{"kv_connector": "NixlConnector"}')
CONFLICT = ("m", "--prefix-caching-hash-algo", "xxhash")
CPU_TIER = ("m", "--kv-offloading-size=4")


def model(engine: str = "vllm", **fields: Any) -> ModelSpec:
    return ModelSpec("chat", 1, (Profile("p", engine, **{"gateway": True, **fields}),))


@pytest.mark.parametrize(
    ("spec", "cause"),
    [
        (model(engine_version="0.25.0"), "vllm 0.25.0 cannot use the cache.*change engine_version"),
        (model("sglang", engine_version="0.5.0"), "sglang 0.5.0 cannot use the cache"),
        (model(arguments=CONFLICT), "--prefix-caching-hash-algo conflicts"),
        (model(arguments=CPU_TIER, engine_version="0.32.0"), "cannot run the CPU tier beside akv"),
        (model("sglang", arguments=("--disable-radix-cache",)), "--disable-radix-cache conflicts"),
        (model("sglang", arguments=("--hicache-write-policy", "write_back")), "use write_through"),
        (model("process", arguments=("/e/bin/vllm", "serve", *CONFLICT)), "conflicts"),
        (model(connector_options={"namespce": "a"}), "unknown akv option 'namespce'"),
        (model(connector_options={"always_load": "yes"}), "must be true or false"),
        (model("process", arguments=("sh",), connector_options={"namespace": "a"}), "need arguments"),
        (model("llamacpp"), "no connector for llamacpp"),
    ],
)
def test_profile_that_cannot_use_the_cache_is_refused(spec: ModelSpec, cause: str) -> None:
    with pytest.raises(InvalidRequest, match=f"profile 'p': .*{cause}"):
        check_profiles(spec)


@pytest.mark.parametrize(
    "spec",
    [
        model(engine_version=VLLM, connector_options={"namespace": "7", "checkpoint_interval": "7"}),
        model(engine_version=VLLM, arguments=(*OTHER_CONNECTOR, "--kv-offloading-size=4")),
        model(engine_version="0.26.0", arguments=OTHER_CONNECTOR),
        model(engine_version=f"{VLLM}rc1"),
        model(
            engine_version="0.1.dev7",
            arguments=CPU_TIER,
            environment={"AKV_UNTESTED_RELEASE": "vllm==0.1.dev7"},
        ),
        model(engine_version="0.25.0", arguments=OTHER_CONNECTOR, gateway=False),
        model("process", arguments=("python3", "-m", "sglang.launch_server")),
    ],
)
def test_other_profiles_pass_silently(spec: ModelSpec) -> None:
    check_profiles(spec)
    assert model_warnings(spec, [DesiredEngine("vllm", VLLM)]) == []


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (model(), "the provisioned vllm 0.25.0 cannot use the cache"),
        (model("process", arguments=("docker", "run")), "gets only AKV_GATEWAY_SOCKET"),
        (model("mine"), "unless the recipe mine runs vLLM or SGLang"),
    ],
)
def test_doubtful_profile_is_accepted_with_a_warning(spec: ModelSpec, text: str) -> None:
    check_profiles(spec)
    [warning] = model_warnings(spec, OLD)
    assert text in warning


def test_options_need_the_gateway() -> None:
    with pytest.raises(CatalogueError, match="add `gateway: true`"):
        check_model(model(gateway=False, connector_options={"namespace": "a"}))


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_unsupported_release_is_refused(engine: str) -> None:
    with pytest.raises(InvalidRequest, match="--without-cache"):
        check_releases([DesiredEngine("llamacpp", "0.25.0"), DesiredEngine(engine, "0.25.0")])


def test_release_without_cache_names_the_models_that_want_it() -> None:
    [alone] = engine_warnings(OLD, [model(gateway=False), model("sglang")])
    [with_model] = engine_warnings(OLD, [model()])
    assert "chat" not in alone
    assert with_model.endswith("may no longer start: chat")
    assert engine_warnings([DesiredEngine("vllm", VLLM)], [model()]) == []


def test_leader_knows_which_built_in_recipes_have_a_connector() -> None:
    assert [name for name, recipe in BUILT_IN.items() if not starts_engine(recipe.command)] == ["llamacpp"]


@pytest.mark.parametrize("file", ["docs/fleet.md", "clustercli/fleet/commands/engines.py"])
def test_examples_provision_supported_releases(file: str) -> None:
    examples = re.findall(r"\b(vllm|sglang)=(\d[\w.]*)", (REPO_ROOT / file).read_text())
    assert examples
    check_releases([DesiredEngine(*example) for example in examples])
