"""A release of the Helm chart, and its pods."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import yaml
from prometheus_client.parser import text_string_to_metric_families

from controlplane.base.memory_keeper import KEEPER_NAME
from tests.support.k8s import engine
from tests.support.k8s.capture import capture
from tests.support.k8s.commands import TIMEOUT, CommandError, Namespace, image, run, wait_for
from tests.support.k8s.node import NODES_HOME, Node
from tests.support.k8s.runbook import Runbook
from tests.support.paths import REPO_ROOT
from tests.support.procs import wait_until

CHART = REPO_ROOT / "deploy/helm/akv"
SIDECARS = ("akv-control", "akv-dataplane")
# The image has Python but no akv, so the client comes from the chart.
TEST_ENGINE = {"image": image("libraries"), "command": ["python3", "-c", Path(engine.__file__).read_text()]}

# Enough prompts that every card stores some of them.
_PROMPTS = 24
_SAMPLE_BYTES = 32
_METRICS_PORT = 9557
_GATEWAY_MODULES = {"akv-dataplane": "dataplane"}
_TEST_VALUES = Path(__file__).with_name("values.yaml")


def render(example: str | None, *settings: str, release: str = "akv") -> dict[str, Any]:
    """Render an example, if any, with `--set` overrides. Returns the manifests by `Kind/name`."""
    options = [f"--set={setting}" for setting in settings]
    if example:
        options.append(f"--values={CHART}/examples/{example}.yaml")
    output = run("helm", "template", release, CHART, *options)
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(output) if item}


class Pod:
    """A pod with an engine, a gateway or both."""

    def __init__(self, namespace: Namespace, manifest: Any) -> None:
        self._namespace = namespace
        self._address = manifest["status"].get("podIP", "")
        self.name: str = manifest["metadata"]["name"]
        self.node = Node(manifest["spec"].get("nodeName", ""))

    @property
    def gateway(self) -> Pod:
        """The pod that runs this pod's gateway: itself, or the DaemonSet's on its node."""

        def on_this_node() -> list[Pod]:
            pods = running_pods(self._namespace, "akv-gateway=akv")
            return [pod for pod in pods if pod.node.name == self.node.name]

        pods = wait_for(on_this_node, f"{self.node.name} has a gateway")
        return next((pod for pod in pods if pod.name == self.name), pods[0])

    def containers(self) -> dict[str, Any]:
        """Return the status of each container."""
        status = self._namespace.get("pod", self.name)["status"]
        statuses = status.get("initContainerStatuses", []) + status["containerStatuses"]
        return {item["name"]: item for item in statuses}

    def restarts(self) -> dict[str, int]:
        return {name: status["restartCount"] for name, status in self.containers().items()}

    def process(self, container: str) -> psutil.Process:
        """Return the engine, or the gateway process that its supervisor or `akv serve` currently runs."""
        if container not in SIDECARS:
            return self.first_process(container)
        gateway = self.gateway
        if container not in gateway.containers():
            return gateway.child("akv", _GATEWAY_MODULES[container])
        supervisor = gateway.first_process(container)

        def find() -> psutil.Process | None:
            with suppress(psutil.NoSuchProcess):  # The supervisor inherits the keeper of a dead dataplane.
                return next((child for child in supervisor.children() if child.name() != KEEPER_NAME), None)
            return None

        return wait_until(find, f"{container} runs", TIMEOUT)

    def child(self, container: str, argument: str) -> psutil.Process:
        """Wait until a container's `akv serve` has a child with this argument, and return the child."""
        server = self.first_process(container)

        def find() -> psutil.Process | None:
            for child in server.children():
                with suppress(psutil.NoSuchProcess):
                    if argument in child.cmdline():
                        return child
            return None

        return wait_until(find, f"a process with {argument} runs", TIMEOUT)

    def first_process(self, container: str) -> psutil.Process:
        pids = dict(line.split()[:2] for line in run(*self.node.ctr, "tasks", "list").splitlines())
        container_id = self.containers()[container]["containerID"].removeprefix("containerd://")
        return psutil.Process(int(pids[container_id]))

    @contextmanager
    def expect_restart(self, *names: str) -> Iterator[None]:
        """On exit, wait until these containers have restarted and are ready. No others may restart."""
        expected = {name: count + (name in names) for name, count in self.restarts().items()}
        yield

        def restarted() -> bool:
            statuses = self.containers().items()
            return all(item["restartCount"] >= expected[name] and item["ready"] for name, item in statuses)

        wait_for(restarted, f"{names} restarted")
        assert self.restarts() == expected

    def call(self, path: str, body: object = None) -> Any:
        """Call the engine's JSON API."""
        return json.loads(self._request(engine.PORT, path, json.dumps(body) if body else None))

    def metric(self, name: str, port: int = _METRICS_PORT) -> float | None:
        """Return the sum of a metric's series, or None if there are none."""
        server = self.gateway if port == _METRICS_PORT else self
        families = text_string_to_metric_families(server._request(port, "/metrics"))
        values = [sample.value for family in families for sample in family.samples if sample.name == name]
        return sum(values) if values else None

    def alarms(self) -> str:
        """Return the lines of the server's metrics that report an alarm."""
        lines = self._request(_METRICS_PORT, "/metrics").splitlines()
        return "\n".join(line for line in lines if line.startswith("akv_alarm{"))

    def wait_hit(self, prompt: str) -> None:
        wait_for(lambda: self.call(f"/get/{prompt}") == engine.BLOCKS, f"{self.name} reads {prompt}")

    def store_prompt(self) -> str:
        prompt = uuid.uuid4().hex
        wait_for(lambda: self.call(f"/put/{prompt}") == engine.BLOCKS, f"{self.name} stores a prompt")
        return prompt

    def _request(self, port: int, path: str, body: str | None = None) -> str:
        with closing(http.client.HTTPConnection(self._address, port, timeout=TIMEOUT)) as connection:
            connection.request("POST" if body else "GET", path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status == http.client.OK, text
        return text


def running_pods(namespace: Namespace, selector: str) -> list[Pod]:
    return [
        Pod(namespace, item)
        for item in namespace.get("pods", f"--selector={selector}")["items"]
        if "deletionTimestamp" not in item["metadata"] and item["status"]["phase"] != "Succeeded"
    ]


class Release:
    """The release `akv` in a namespace."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace

    def helm(self, verb: str, *arguments: object, stdin: str = "") -> str:
        options = ["--namespace", self.namespace.name, "--wait", f"--timeout={2 * TIMEOUT}s"]
        return run("helm", verb, *options, *arguments, stdin=stdin)

    def install(self, values: dict[str, Any], *options: str) -> None:
        self.helm(
            "install",
            "akv",
            CHART,
            f"--values={_TEST_VALUES}",
            "--values=-",
            *options,
            stdin=json.dumps(values),
        )

    def values(self) -> Any:
        return json.loads(
            run("helm", "get", "values", "akv", "--namespace", self.namespace.name, "--output=json")
        )

    def test(self) -> None:
        run("helm", "test", "akv", "--namespace", self.namespace.name)

    def upgrade(self, setting: str, *options: str) -> None:
        self.helm("upgrade", "akv", CHART, "--reuse-values", "--set", setting, *options)

    def pods(self) -> list[Pod]:
        """Return the engines' pods."""
        return running_pods(self.namespace, "akv-engine=akv")

    def ready_endpoints(self) -> int:
        """Return the number of pods in the engine's Service."""
        slices = self.namespace.get("endpointslices", "--selector=kubernetes.io/service-name=akv")["items"]
        return sum(endpoint["conditions"]["ready"] for item in slices for endpoint in item["endpoints"] or ())

    def wait_metric(self, name: str, value: float) -> None:
        pods = self.pods()

        def reached() -> bool:
            # A pod is ready before its gateway serves metrics.
            with suppress(ConnectionError):
                return {pod.metric(name) for pod in pods} == {value}
            return False

        wait_for(reached, f"{name} is {value} in every pod")

    def wait_cards(self, count: int) -> None:
        self.wait_metric("xkv_gateway_storage_groups_active", count)

    def assert_pods_share_blocks(self) -> None:
        first, second = self.pods()
        second.wait_hit(first.store_prompt())
        first.wait_hit(second.store_prompt())
        for totals in (first.call("/health"), second.call("/health")):
            assert (totals["wrong"], totals["errors"]) == (0, 0)

    def exposes_blocks(self) -> bool:
        """Share a prompt between the two engines, and return True if the network shows its content."""
        writer, reader = self.pods()
        prompt = writer.store_prompt()
        with capture(reader.node.name) as packets:
            reader.wait_hit(prompt)
        assert len(packets) > engine.BLOCKS * engine.BLOCK_BYTES, "the blocks did not cross the network"
        return any(engine.content(key)[:_SAMPLE_BYTES] in packets for key in engine.block_keys(prompt))

    def confirm_changes(self, pods: int) -> None:
        """Wait until this many pods hold back a change, and confirm the changes as the manual describes."""
        selector = "--selector=app.kubernetes.io/component in (server,storage)"

        def tokens() -> set[str]:
            with suppress(CommandError):  # A container may not have started.
                logs = self.namespace.kubectl("logs", selector, "--all-containers", "--tail=-1")
                return set(re.findall(r"--discard-blocks (\w+)", logs))
            return set()

        wait_for(lambda: len(tokens()) >= pods, f"{pods} pods log a token")
        Runbook("Confirm a change that discards blocks", self.namespace).step()

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """The engines read and write during the block. `assert_pods_share_blocks` checks their totals."""
        pods = self.pods()
        for pod in pods:
            pod.call("/start-load")
        yield
        for pod in pods:
            pod.call("/stop-load")


@contextmanager
def undisturbed(*releases: Release) -> Iterator[None]:
    """Run the body under load, and assert that no engine restarts, becomes unready or reads a wrong block.

    The cache must work again afterwards.
    """

    def state() -> list[object]:
        # Conditions have transition times, so they reveal even a short loss of readiness.
        return [
            (pod.name, pod.restarts(), release.namespace.get("pod", pod.name)["status"]["conditions"])
            for release in releases
            for pod in release.pods()
        ]

    def in_service() -> bool:
        return all(release.ready_endpoints() == 2 for release in releases)

    wait_for(in_service, "the engines are in their Services")
    before = state()
    with ExitStack() as loads:
        for release in releases:
            loads.enter_context(release.under_load())
        yield
    assert state() == before
    assert in_service()
    for release in releases:
        release.assert_pods_share_blocks()


@contextmanager
def keeps_blocks(writer: Release, reader: Release) -> Iterator[list[str]]:
    """Store and yield some prompts, which must all hit afterwards."""
    pod = writer.pods()[0]
    prompts = [pod.store_prompt() for _ in range(_PROMPTS)]
    yield prompts
    pod = reader.pods()[0]
    for prompt in prompts:
        pod.wait_hit(prompt)


@contextmanager
def install(release: Release, values: dict[str, Any], log_dir: Path, *options: str) -> Iterator[Release]:
    """Install the chart, and delete its namespace on exit."""
    with deleting(release.namespace, log_dir):
        release.install(values, *options)
        yield release


@contextmanager
def deleting(namespace: Namespace, log_dir: Path) -> Iterator[None]:
    """On exit, save the pods' logs and events and delete the namespace."""
    try:
        yield
    finally:
        (log_dir / f"{namespace.name}.txt").write_text(namespace.kubectl("describe", "all"))
        for logs in NODES_HOME.glob(f"*/var/log/pods/{namespace.name}_*"):
            with suppress(OSError):  # The kubelet may delete the logs of terminated pods meanwhile.
                shutil.copytree(logs, log_dir / "pods" / logs.name, dirs_exist_ok=True)
        namespace.kubectl("delete", "namespace", namespace.name, "--wait=false")
