"""The values that all workloads of the chart have in common. These tests need only Helm."""

from __future__ import annotations

import json
from importlib.util import find_spec
from typing import Any

import pytest
import yaml

from tests.support.k8s.commands import CommandError, run
from tests.support.k8s.release import CHART

ENGINE = {"image": "own", "model": "model"}
SERVERS = {"server": {"drives": ["/mnt/nvme"], "share": True}, "engine": ENGINE}
CLUSTER = {"storage": {"enabled": True}, "gateway": {"mode": "daemonset"}, "engine": ENGINE}
SIDECARS = {"storage": {"enabled": True}, "engine": ENGINE}
DIGEST = f"sha256:{'0' * 64}"


def render(release: object, values: dict[str, object]) -> dict[str, Any]:
    """Render a release with further values, whose keys may have dots."""
    options = [f"--set-json={key}={json.dumps(value)}" for key, value in values.items()]
    output = run("helm", "template", "akv", CHART, "--values=-", *options, stdin=json.dumps(release))
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(output) if item}


def pods(manifests: dict[str, Any]) -> dict[str, Any]:
    found = {name: item.get("spec", {}).get("template", item) for name, item in manifests.items()}
    return {name: pod for name, pod in found.items() if "containers" in pod.get("spec", {})}


def placement(name: str) -> dict[str, object]:
    return {"nodeSelector": {name: "true"}, "tolerations": [{"key": name}], "priorityClassName": name}


@pytest.mark.parametrize("release", [SERVERS, CLUSTER, SIDECARS])
def test_pods_run_only_modules_that_exist(release: object) -> None:
    specs = [pod["spec"] for pod in pods(render(release, {})).values()]
    containers = [
        container for spec in specs for container in spec.get("initContainers", []) + spec["containers"]
    ]
    commands = [container.get("command", []) for container in containers]
    modules = [command[2] for command in commands if command[:2] == ["python", "-m"]]
    assert modules
    assert [module for module in modules if find_spec(module) is None] == []


@pytest.mark.parametrize("release", [SERVERS, CLUSTER, SIDECARS])
def test_top_level_values_reach_every_pod_but_no_selector(release: object) -> None:
    variable = {"name": "TZ", "value": "UTC"}
    labels = {"team": "cache", "app.kubernetes.io/name": "other"}
    values = {"env": [variable], "image.digest": DIGEST, "commonLabels": labels}
    manifests = render(release, {**placement("all"), **values, "monitoring.podMonitor.enabled": True})
    for pod in pods(manifests).values():
        assert pod["spec"].items() >= placement("all").items()
        for container in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]:
            assert variable in container["env"]
            assert container["image"].endswith(f"@{DIGEST}") == (container["name"] != "engine")
    for item in (*manifests.values(), *pods(manifests).values()):
        assert item["metadata"]["labels"].items() >= (labels | {"app.kubernetes.io/name": "akv"}).items()
        for immutable in ("selector", "volumeClaimTemplates"):
            assert "team" not in str(item.get("spec", {}).get(immutable))


@pytest.mark.parametrize(
    ("release", "section", "names"),
    [
        (SERVERS, "server", ["DaemonSet/akv-server", "Pod/akv-test"]),
        (CLUSTER, "server", ["DaemonSet/akv-server", "Pod/akv-test"]),
        (CLUSTER, "storage", ["StatefulSet/akv-storage", "Job/akv-upgrade-check"]),
        (SIDECARS, "engine", ["Deployment/akv", "Pod/akv-test"]),
    ],
)
def test_workload_overrides_the_top_level(release: object, section: str, names: list[str]) -> None:
    variable = {"name": "TZ", "value": "own"}
    own = placement("own") | {"env": [variable], "initContainers": [{"name": "own"}]}
    values = placement("all") | {"env": [{"name": "TZ", "value": "all"}]}
    found = pods(render(release, values | {f"{section}.{key}": value for key, value in own.items()}))
    for name, pod in found.items():
        assert pod["spec"].items() >= placement("own" if name in names else "all").items()
    spec = found[names[0]]["spec"]
    assert spec["initContainers"][0] == {"name": "own"}
    for container in spec["containers"]:
        assert [item for item in container["env"] if item["name"] == "TZ"] == [variable]


def test_workload_with_its_own_tag_inherits_no_digest() -> None:
    found = pods(render(SERVERS, {"image.digest": DIGEST, "server.image.tag": "next"}))
    assert found["DaemonSet/akv-server"]["spec"]["containers"][0]["image"] == "localhost/akv:next"


def test_update_strategy_passes_a_broken_node_by_default() -> None:
    def strategy(**fields: object) -> Any:
        daemonset = render(SERVERS, {"server.updateStrategy": fields})["DaemonSet/akv-server"]
        return daemonset["spec"]["updateStrategy"]

    assert strategy()["rollingUpdate"] == {"maxUnavailable": 2}
    assert strategy(rollingUpdate={"maxUnavailable": "10%"})["rollingUpdate"] == {"maxUnavailable": "10%"}
    assert strategy(type="OnDelete") == {"type": "OnDelete"}
    with pytest.raises(CommandError, match="maxSurge"):
        strategy(rollingUpdate={"maxSurge": 1})


@pytest.mark.parametrize("release", [SERVERS, SIDECARS])
def test_helm_test_gets_the_namespace_secrets(release: object) -> None:
    spec = render(release, {"gateway.namespaceSecrets": "tenants"})["Pod/akv-test"]["spec"]
    [container] = spec["containers"]
    mount = container["volumeMounts"][-1]
    assert {"name": mount["name"], "secret": {"secretName": "tenants"}} in spec["volumes"]
    assert f"{mount['mountPath']}/secrets.yaml" in container["command"][-1]
