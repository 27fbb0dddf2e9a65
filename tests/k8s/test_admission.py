"""The API server validates what the test node cannot run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.k8s.commands import CommandError, Namespace, run
from tests.support.k8s.release import render

pytestmark = pytest.mark.usefixtures("kubernetes")


def dry_run(namespace: Namespace, example: str, *settings: str) -> None:
    for manifest in render(example, *settings).values():
        manifest["metadata"]["namespace"] = namespace.name
        # A pod is admitted only if its service account exists.
        mode = "none" if manifest["kind"] == "ServiceAccount" else "server"
        namespace.apply(manifest, f"--dry-run={mode}", "--validate=strict")


def test_spdk_profile_is_valid_and_needs_the_privileged_level() -> None:
    namespace = Namespace("spdk", "privileged")
    dry_run(namespace, "spdk")
    spec = render("spdk")["Deployment/akv"]["spec"]["template"]["spec"]
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "spdk"}, "spec": spec}
    namespace.apply(pod, "--dry-run=server")
    [resources] = [item["resources"] for item in spec["initContainers"] if item["name"] == "akv-dataplane"]
    assert resources["requests"]["hugepages-2Mi"] == resources["limits"]["hugepages-2Mi"] == "3Gi"
    with pytest.raises(CommandError, match=r"hostNetwork=true, hostIPC=true.*akv-infiniband.*privileged"):
        Namespace("baseline", "baseline").apply(pod, "--dry-run=server")


@pytest.mark.parametrize("example", ["storage-pods", "storage-only"])
def test_storage_with_its_options_is_restricted(example: str) -> None:
    options = ("dhchap.existingSecret=a", "gateway.namespaceSecrets=b", "storage.networkPolicy.enabled=true")
    dry_run(Namespace(example), example, *options)


def test_sharing_servers_are_valid_with_a_network_policy() -> None:
    dry_run(Namespace("peers", "privileged"), "sglang", "server.networkPolicy.enabled=true")


@pytest.mark.parametrize("mode", ["sidecar", "daemonset"])
def test_rdma_profile_is_valid_with_a_plugin_and_with_a_host_mount(mode: str) -> None:
    namespace = Namespace(f"rdma-{mode}", "privileged")
    for resource in ("rdma/hca", ""):
        dry_run(
            namespace, "card-cluster", "profile=rdma", f"gateway.mode={mode}", f"rdma.resource={resource}"
        )


def test_a_later_patch_removes_plain_tcp(tmp_path: Path) -> None:
    file = tmp_path / "deployment.json"
    file.write_text(json.dumps({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "own"}}))
    for allowed in (True, False):
        manifests = render("existing-deployment", f"allowPlainTcp={json.dumps(allowed)}")
        patch = f"--patch={manifests['ConfigMap/akv-patch']['data']['patch']}"
        file.write_text(run("kubectl", "patch", "--local", f"--filename={file}", patch, "--output=json"))
        assert file.read_text().count("AKV_CONFIG_ALLOW_PLAIN_TCP=true") == (2 if allowed else 0)
