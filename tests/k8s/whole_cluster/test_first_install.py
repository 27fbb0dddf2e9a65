"""The cluster, engines and tools of a single `helm install`."""

from __future__ import annotations

import re
import subprocess
import uuid
from contextlib import ExitStack
from urllib.request import urlopen

import pytest

from tests.support.k8s.commands import TIMEOUT, CommandError
from tests.support.k8s.engine import PORT
from tests.support.k8s.faults import crash_loop
from tests.support.k8s.release import SIDECARS, Release, undisturbed
from tests.support.k8s.runbook import Runbook
from tests.support.k8s.storage import Storage
from tests.support.k8s.vllm import VllmRelease, complete


def test_engines_share_a_prompt(cluster: Release, storage: Storage) -> None:
    cluster.assert_pods_share_blocks()
    if isinstance(cluster, VllmRelease):
        assert not any(pod.metric("vllm:akv_load_failed_blocks_total", PORT) for pod in cluster.pods())
    storage.wait_healthy(3)
    members = storage.clustercli("get_members")["members"]
    assert [member["peer_urls"] for member in sorted(members, key=lambda member: member["host"])] == [
        [f"https://akv-storage-{index}.akv-storage.kv-cache.svc.cluster.local:2380"] for index in range(3)
    ]
    assert storage.clustercli("alarms")["alarms"] == []


def test_guide_ends_with_a_passing_verification(cluster: Release) -> None:
    if not isinstance(cluster, VllmRelease):
        pytest.skip("needs a model")
    report = Runbook("Verify the cache", cluster.namespace).step()
    for check in ("connection", "fingerprints", "source", "outputs", "sharing"):
        assert re.search(f"^{check} +passed", report, re.MULTILINE), report


def test_engine_serves_while_its_gateway_crash_loops(cluster: Release) -> None:
    with undisturbed(cluster):
        for container in SIDECARS:
            crash_loop(cluster.pods()[1], container)


def test_vllm_recomputes_a_prompt_while_its_dataplane_hangs(cluster: Release) -> None:
    if not isinstance(cluster, VllmRelease):
        pytest.skip("needs a model")
    writer, reader = cluster.pods()
    salt = uuid.uuid4().hex
    computed = complete(writer, salt)
    reader.process("akv-dataplane").suspend()
    assert complete(reader, salt) == computed
    cluster.assert_pods_share_blocks()


@pytest.mark.parametrize("name", ["sidecar", "daemonset"])
def test_release_of_another_namespace_passes_helm_test(request: pytest.FixtureRequest, name: str) -> None:
    release: Release = request.getfixturevalue(name)
    release.test()
    release.assert_pods_share_blocks()


def test_card_rejects_a_host_without_the_key(cluster: Release, storage: Storage) -> None:
    address = cluster.namespace.get("pod", "akv-storage-0")["status"]["podIP"]
    identify = ("identify", f"--traddr={address}", f"--nqn={storage.cards(0)[0]['nqn']}")
    with pytest.raises(CommandError, match="the card requires TLS"):
        cluster.namespace.kubectl("exec", "akv-storage-1", "--", "akv-nvme", *identify)


def test_dashboard_is_reached_by_port_forward(cluster: Release) -> None:
    with ExitStack() as cleanup:

        def start(pattern: str, *arguments: str) -> str:
            command = ["kubectl", "--namespace", cluster.namespace.name, *arguments]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            cleanup.callback(process.kill)
            assert process.stdout is not None
            return next(found[0] for line in process.stdout if (found := re.search(pattern, line)))

        dashboard = ("timeout", "60", "clustercli", "dashboard", "--port=8800")
        url = start(r"http://\S+", "exec", "akv-storage-0", "--", *dashboard)
        start("Forwarding", "port-forward", "akv-storage-0", "8800")
        with urlopen(url, timeout=TIMEOUT) as response:
            assert b"<html" in response.read()
