"""Helm and the client agree on how an engine is started. These tests need only Helm."""

from __future__ import annotations

import json
import shutil
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import yaml
from akv_client.attach.engines import AttachError, attach, parse_option_words
from akv_client.compat.releases import TESTED_RELEASES, is_accepted
from akv_client.connector_options import ConnectorOptions, OffloadOptions

from tests.support.k8s.commands import CommandError, run
from tests.support.k8s.release import CHART, render
from tests.support.paths import REPO_ROOT

LAUNCHER = "/opt/akv/python/akv-run"
VLLM = ["vllm", "serve", "model"]
SGLANG = ["sglang", "serve", "--model-path=model"]
DIGEST = f"@sha256:{'0' * 64}"
OVERRIDE = "AKV_UNTESTED_RELEASE"


def container(**engine: object) -> Any:
    """Render the engine's container, in the chart's Deployment or in its patch."""
    values = {"storage": {"enabled": True}, "engine": {"image": "own", "model": "model"} | engine}
    is_patch = engine.get("enabled") is False
    only = f"--show-only=templates/{'patch' if is_patch else 'deployment'}.yaml"
    manifest = yaml.safe_load(run("helm", "template", CHART, "--values=-", only, stdin=json.dumps(values)))
    if is_patch:
        manifest = yaml.safe_load(manifest["data"]["patch"])
    return manifest["spec"]["template"]["spec"]["containers"][0]


def launched(engine: Any) -> list[str]:
    """Return the command that akv-run makes of a container's."""
    program, *words = engine["command"] + engine.get("args", [])
    assert program == LAUNCHER
    options = []
    while words[0] == "--option":
        options.append(words[1])
        del words[:2]
    return attach(words, parse_option_words(options))


@pytest.mark.parametrize(
    ("example", "flag"), [("storage-pods", "--kv-transfer-config"), ("sglang", "--host=0.0.0.0")]
)
def test_example_starts_its_engine_through_the_launcher(example: str, flag: str) -> None:
    [engine] = render(example)["Deployment/akv"]["spec"]["template"]["spec"]["containers"]
    command = launched(engine)
    assert {flag, "--port=8000"} <= set(command)
    assert f"akv_client.{command[0]}" in command[-1]
    assert command[0] in engine["image"]


@pytest.mark.parametrize("enabled", [True, False])
@pytest.mark.parametrize(
    ("command", "args"),
    [
        (["/opt/venv/bin/vllm"], ["serve", "model", "--seed", 10**10]),
        (["python3", "-u", "-m", "vllm.entrypoints.openai.api_server"], []),
        (["python3.12", "-m", "sglang.launch_server"], []),
    ],
    ids=["vllm", "vllm module", "sglang module"],
)
def test_own_command_is_attached(command: list[str], args: list[object], enabled: bool) -> None:
    engine = container(command=command, args=args, enabled=enabled, connector={"namespace": "a"})
    assert engine["command"] == [LAUNCHER, "--option", "namespace=a", *command]
    assert engine.get("args", []) == ([str(word) for word in args] if enabled else [])
    assert "PYTHONPATH" not in [variable["name"] for variable in engine["env"]]


def test_script_gets_the_client_but_no_launcher() -> None:
    script = ["sh", "-c", "vllm serve model"]
    engine = container(command=script, env=[{"name": "PYTHONPATH", "value": "/plugins"}])
    assert engine["command"] == script
    assert [item["value"] for item in engine["env"] if item["name"] == "PYTHONPATH"] == [
        "/plugins:/opt/akv/python"
    ]
    with pytest.raises(CommandError, match=r"engine\.connector has no effect"):
        container(command=script, connector={"namespace": "a"})


def test_patch_leaves_an_unknown_command_alone() -> None:
    engine = container(enabled=False)
    assert "command" not in engine
    assert {"name": "PYTHONPATH", "value": "/opt/akv/python"} in engine["env"]


def test_client_of_the_engines_image_has_the_launcher_too() -> None:
    command = container(injectClient=False, image="vllm/vllm-openai:v0.25.0")["command"]
    assert command[3:] == [*VLLM, "--host=0.0.0.0", "--port=8000"]
    assert "--option" in run(REPO_ROOT / ".venv/bin" / command[0], *command[1:3], "--help")


@pytest.mark.parametrize(
    ("command", "options", "omitted"),
    [
        (
            VLLM,
            {
                "staging_bytes": 2**33,
                "chunk_tokens": 512,
                "checkpoint_interval": 0,
                "offload_prompt_only": True,
                "hash_timeout": 60,
            },
            {"port"},
        ),
        (SGLANG, {"staging_bytes": 2**30}, {"port", *(field.name for field in fields(OffloadOptions))}),
    ],
    ids=["vllm", "sglang"],
)
def test_options_reach_the_connector(command: list[str], options: dict[str, Any], omitted: set[str]) -> None:
    options = options | {"socket": "/a b", "namespace": "123", "secret_file": "/key", "model_id": 'a="b"'}
    options |= {"lookup_timeout": 0.25, "io_timeout": 3, "always_load": True, "tenants": "acme,globex"}
    assert {*options, *omitted} == {item.name for item in fields(ConnectorOptions) + fields(OffloadOptions)}
    engine = container(command=command, connector=options)
    assert launched(engine) == attach(command, dict(sorted(options.items())))


@pytest.mark.parametrize("value", [r"acme\,1001", "{acme,1001}"])
def test_tenants_can_be_set_on_the_command_line(value: str) -> None:
    manifests = render("storage-pods", f"engine.connector.tenants={value}")
    [engine] = manifests["Deployment/akv"]["spec"]["template"]["spec"]["containers"]
    options = json.loads(launched(engine)[-1])["kv_connector_extra_config"]
    assert ConnectorOptions.parse(options).tenants == "1001,acme"


def test_fraction_can_be_set_on_the_command_line() -> None:
    manifests = render("storage-pods", "engine.connector.io_timeout=0.5")
    [engine] = manifests["Deployment/akv"]["spec"]["template"]["spec"]["containers"]
    assert json.loads(launched(engine)[-1])["kv_connector_extra_config"] == {"io_timeout": 0.5}


@pytest.mark.parametrize(
    ("command", "options"),
    [
        (VLLM, {"namespce": "a"}),
        (VLLM, {"namespace": ""}),
        (VLLM, {"always_load": "yes"}),
        (VLLM, {"io_timeout": 0}),
        (VLLM, {"io_timeout": "2s"}),
        (VLLM, {"staging_bytes": "8Gi"}),
        (VLLM, {"checkpoint_interval": -1}),
        (VLLM, {"port": 65536}),
        (VLLM, {"port": 5557, "socket": "/a"}),
        (VLLM, {"cpu_bytes_to_use": 1}),
        (SGLANG, {"staging_bytes": 0}),
        (SGLANG, {"chunk_tokens": 1}),
    ],
    ids=str,
)
def test_both_refuse_an_option(command: list[str], options: dict[str, Any]) -> None:
    name = next(iter(options))
    with pytest.raises(AttachError, match=name):
        attach(command, options)
    with pytest.raises(CommandError, match=f"(?s)Error:.*{name}"):
        container(command=command, connector=options)


@pytest.mark.parametrize(
    ("command", "args"),
    [
        (VLLM, ["--distributed-executor-backend", "external_launcher"]),
        (SGLANG, ["--disable-radix-cache"]),
        (SGLANG, ["--hicache-write-policy=write_back"]),
    ],
    ids=lambda words: words[0],
)
def test_both_refuse_a_flag(command: list[str], args: list[str]) -> None:
    with pytest.raises(AttachError, match="conflicts with akv"):
        attach(command + args, {})
    with pytest.raises(CommandError, match=r"engine\.args .* conflicts with akv"):
        container(command=command, args=args)


@pytest.mark.parametrize(("release", "tier"), [("0.26.0", []), ("0.34.1", ["--kv_offloading_size=4"])])
def test_both_combine_connectors(release: str, tier: list[str]) -> None:
    args = ["--kv-transfer-config", '{"kv_connector": "NixlConnector"}', *tier]
    engine = container(command=VLLM, args=args, image=f"vllm/vllm-openai:v{release}")
    assert launched(engine) == attach(VLLM + args, {}, version=release)


def test_plain_flag_keeps_working() -> None:
    args = attach([*VLLM, "--distributed-executor-backend=mp"], {"namespace": "a"})[len(VLLM) :]
    assert launched(container(command=VLLM, args=args)) == VLLM + args
    with pytest.raises(CommandError, match="flag already"):
        container(command=VLLM, args=args, connector={"namespace": "b"})


@pytest.mark.parametrize(
    ("image", "engine", "release"),
    [
        ("mirror.example.com:5000/vllm-openai-rocm:0.37.1-x86_64", "vLLM", "0.37.1"),
        (f"vllm/vllm-openai:v0.37.0rc1{DIGEST}", "vLLM", "0.37.0rc1"),
        ("lmsysorg/sglang:v1.0.2.post1-cu130", "SGLang", "1.0.2.post1"),
    ],
    ids=lambda text: text[:40],
)
def test_both_refuse_a_release_unless_it_is_named(image: str, engine: str, release: str) -> None:
    assert not is_accepted(engine, release)
    override = f"{engine.lower()}=={release}"
    with pytest.raises(CommandError, match=f"supports {TESTED_RELEASES[engine]}.*{OVERRIDE}={override} "):
        container(image=image, env=[{"name": OVERRIDE, "value": "vllm==0.1.0"}])
    assert container(image=image, env=[{"name": OVERRIDE, "value": override}])["image"] == image
    unnumbered = f"{engine.lower()}==0.1.dev15830"
    assert container(image=image, env=[{"name": OVERRIDE, "value": unnumbered}])["image"] == image


@pytest.mark.parametrize("image", ["vllm/vllm-openai:v0.25.0", "lmsysorg/sglang:v0.5.21"])
def test_no_override_is_suggested_for_an_older_release(image: str) -> None:
    with pytest.raises(CommandError, match="but akv supports") as refusal:
        container(image=image)
    assert OVERRIDE not in str(refusal.value)


@pytest.mark.parametrize(
    "image",
    [
        "vllm/vllm-openai:v0.26.12-cu130",
        "vllm/vllm-openai:v0.36.0rc1",
        "lmsysorg/sglang:v1.0.1.post1-cu130",
        "vllm/vllm-openai:nightly-0123abc",
        f"vllm/vllm-openai{DIGEST}",
        "registry.example.com:5000/vllm",
        "registry.example.com/vllm:25.09-py3",
        "registry.example.com/vllm/chat:v2.1.0",
        "lmcache/vllm-openai:v0.5.7",
    ],
    ids=lambda text: text[:40],
)
def test_image_without_an_unsupported_release_is_accepted(image: str) -> None:
    assert container(image=image)["image"] == image


@pytest.mark.parametrize(
    "values",
    [{"clientImage": "akv:old"}, {"env": [{"name": OVERRIDE, "valueFrom": {"configMapKeyRef": {}}}]}],
    ids=["other client", "unknown override"],
)
def test_release_is_left_to_the_pod_if_helm_cannot_judge_it(values: dict[str, Any]) -> None:
    assert launched(container(image="vllm/vllm-openai:v0.25.0", **values))[:3] == VLLM


def test_umbrella_chart_can_switch_the_chart_and_annotate_its_service(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/akv")
    dependency = {"name": "akv", "version": "*", "condition": "akv.enabled"}
    chart = {"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(chart))
    service = {"type": "NodePort", "nodePort": 30080, "sessionAffinity": "ClientIP"}
    service |= {"annotations": {"example.com/internal": "true"}, "labels": {"team": "a"}}
    values = yaml.safe_load((CHART / "examples/storage-pods.yaml").read_text())
    values |= {"enabled": True, "service": service}
    (tmp_path / "values.yaml").write_text(json.dumps({"global": {"domain": "example.com"}, "akv": values}))
    only = "--show-only=charts/akv/templates/service.yaml"
    rendered = yaml.safe_load(run("helm", "template", tmp_path, only))
    assert rendered["metadata"]["annotations"] == {"example.com/internal": "true"}
    assert rendered["metadata"]["labels"].items() >= {"team": "a", "app.kubernetes.io/name": "akv"}.items()
    assert rendered["spec"].items() >= {"type": "NodePort", "sessionAffinity": "ClientIP"}.items()
    assert rendered["spec"]["ports"][0]["nodePort"] == 30080
    assert not run("helm", "template", tmp_path, "--set=akv.enabled=false").strip()
