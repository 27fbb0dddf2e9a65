"""Builds the engine pod of each recipe in deploy/kubernetes, with the command that its serving stack sets."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import yaml

from bench.vllm.server import SMOLLM2
from tests.support.paths import REPO_ROOT

CLIENT_FOLDER = "/opt/akv/python"
# The vLLM release in each image whose tag is not that release.
_RELEASES = {"vllm-runtime:1.6.1": "0.31.0"}

Spec = dict[str, Any]


def _read(name: str) -> Any:
    return yaml.safe_load((REPO_ROOT / "deploy/kubernetes" / name).read_text())


def variables(container: Spec) -> dict[str, str]:
    return {variable["name"]: variable["value"] for variable in container.get("env", ())}


def vllm_release(container: Spec) -> str:
    image: str = container["image"].rpartition("/")[2]
    return _RELEASES.get(image, image.removeprefix("vllm-openai:v"))


def dynamo_pod(component_type: str = "worker") -> Spec:
    components = {component["type"]: component for component in _read("dynamo.yaml")["spec"]["components"]}
    return dict(components[component_type]["podTemplate"]["spec"])


def _kserve_pod() -> Spec:
    pod: Spec = _read("kserve.yaml")["spec"]["template"]
    script = f'eval "exec vllm serve {SMOLLM2} $VLLM_ADDITIONAL_ARGS $*"'
    pod["containers"][0]["command"] = ["bash", "-c", script, "bash"]
    return pod


def _leader_worker_set_pod() -> Spec:
    return dict(_read("leaderworkerset.yaml")["spec"]["leaderWorkerTemplate"]["workerTemplate"]["spec"])


def _llm_d_pod() -> Spec:
    [patch] = _read("llm-d/kustomization.yaml")["patches"]
    pod: Spec = yaml.safe_load(patch["patch"])["spec"]["template"]["spec"]
    pod["containers"][0] |= {
        "image": "vllm/vllm-openai:v0.26.0",
        "args": [SMOLLM2, "--block-size=64"],
        "resources": {"limits": {"memory": "16Gi"}},
    }
    return pod


def _production_stack_pod() -> Spec:
    [model] = _read("production-stack-values.yaml")["servingEngineSpec"]["modelSpec"]
    engine = {
        "image": f"{model['repository']}:{model['tag']}",
        "command": ["vllm", "serve", model["modelURL"], *model["vllmConfig"]["extraArgs"]],
        "env": model["env"],
        "resources": {"limits": {"memory": model["limitMemory"]}},
        "volumeMounts": model["extraVolumeMounts"],
    }
    init = model["initContainer"] | {"volumeMounts": model["initContainer"]["extraVolumeMounts"]}
    return {"initContainers": [init], "containers": [engine], "volumes": model["extraVolumes"]}


PODS: dict[str, Callable[[], Spec]] = {
    "dynamo": dynamo_pod,
    "kserve": _kserve_pod,
    "leaderworkerset": _leader_worker_set_pod,
    "llm-d": _llm_d_pod,
    "production-stack": _production_stack_pod,
}
