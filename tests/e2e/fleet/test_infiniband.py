"""Scans, link events, failover and node checks, with a real cluster, real agents, ibsim and opensm."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from akv.cli.local import LocalCluster
from tests.support.cli import Outcome, run_cli
from tests.support.ibsim import SimulatedFabric, simulated_fabric
from tests.support.procs import wait_until

CABLES = [
    ("leaf-1", 1, "gpu-1", 1),
    ("leaf-1", 2, "sm-a", 1),
    ("leaf-2", 1, "gpu-2", 1),
    ("leaf-2", 2, "sm-b", 1),
    ("leaf-1", 7, "leaf-2", 7),
    ("leaf-1", 8, "leaf-2", 8),
]


@dataclass
class Site:
    cluster: LocalCluster
    fabric: SimulatedFabric

    def cli(self, *arguments: str) -> Outcome:
        return run_cli("--host", self.cluster.hosts[0].endpoint, *arguments)

    def document(self, *arguments: str) -> Any:
        return json.loads(self.cli("--output", "json", *arguments).stdout or "{}")

    def scan(self) -> Any:
        [fabric] = self.document("fleet", "fabrics", "scan")["fabrics"]
        return fabric

    def wait_problems(self, *starts: str) -> Any:
        """Scan until the fabric has exactly these problems, and return it. opensm needs time to reroute."""

        def matching() -> Any:
            fabric = self.scan()
            problems = fabric["problems"]
            matches = len(problems) == len(starts) and all(map(str.startswith, problems, starts))
            return fabric if matches else None

        return wait_until(matching, f"the problems are {starts}", every=0.5)

    def wait_event(self, text: str) -> None:
        wait_until(lambda: text in self.cli("events").stdout, f"event {text!r}", every=0.2)

    def wait_agents(self) -> None:
        wait_until(
            lambda: sum(node["connected"] for node in self.document("fleet", "nodes").get("nodes", ())) == 2,
            "both agents are connected",
            every=0.3,
        )


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with (
        LocalCluster(cards=2, hosts=1, gateways=0) as cluster,
        simulated_fabric(tmp_path_factory.mktemp("ibsim"), CABLES) as fabric,
    ):
        site = Site(cluster, fabric)
        fabric.start_manager("sm-a", 9)
        fabric.start_manager("sm-b", 5)
        for host in ("gpu-1", "gpu-2"):
            fabric.start_agent(host, cluster.hosts[0].endpoint)
        site.wait_agents()
        site.wait_problems()
        yield site


def test_scan_lists_devices_links_and_all_managers(site: Site) -> None:
    topology = site.document("fleet", "fabrics", "scan", "gpu-2")["topology"]
    assert {
        frozenset((link[end]["name"], link[end]["port"]) for end in "ab") for link in topology["links"]
    } == {frozenset((cable[:2], cable[2:])) for cable in CABLES}
    assert {(link["mode"], link["rate_gbps"], link["state"]) for link in topology["links"]} == {
        ("4xEDR", 100, "up")
    }
    fabric = site.wait_problems()
    assert (fabric["switches"], fabric["adapters"], fabric["links"]) == (2, 4, 6)
    assert fabric["node_ids"] == ["gpu-1", "gpu-2"]
    managers = [(one["guid"], one["priority"]) for one in fabric["subnet_managers"]]
    assert managers == [(site.fabric.port_guid("sm-a"), 9), (site.fabric.port_guid("sm-b"), 5)]
    for command in (("fleet", "fabrics", "show", fabric["name"]), ("fleet", "fabrics", "scan", "gpu-1")):
        outcome = site.cli(*command)
        assert (outcome.returncode, "leaf-2 port 8" in outcome.stdout) == (0, True)
    wait_until(
        lambda: managers[1][0] in site.cli("fleet", "nodes", "show", "gpu-1").stdout,
        "the node shows the standby",
        every=0.5,
    )


def test_degraded_link(site: Site) -> None:
    def reported() -> bool:
        # Repeated, because a heavy sweep by opensm resets the width.
        site.fabric.run("gpu-1", "ibportstate", "-D", "0,1", "7", "width", "1")
        outcome = site.cli("fleet", "fabrics", "scan")
        return (
            outcome.returncode == 1 and "link degraded" in outcome.stdout and "fabric-links" in outcome.stderr
        )

    wait_until(reported, "the link is a problem and an alarm", every=0.5)
    site.wait_event("link degraded to 1xEDR, 25 of 100 Gb/s: leaf-1")
    site.fabric.run("gpu-1", "ibportstate", "-D", "0,1", "7", "width", "3")
    site.wait_problems()
    site.wait_event("link restored to 4xEDR")


def test_lost_link_outlives_the_leader_until_it_is_forgotten(site: Site) -> None:
    name = site.scan()["name"]
    site.fabric.console('Unlink "leaf-1"[8]')
    site.wait_problems("link lost: leaf-1")
    site.wait_event(f"{name}: link lost")
    site.cluster.hosts[0].service.stop()
    site.cluster.hosts[0].service.start()
    site.wait_agents()
    site.wait_problems("link lost: leaf-1")
    assert site.cli("events").stdout.count("link lost") == 1
    [fabric] = site.document("fleet", "fabrics", "forget", name)["fabrics"]
    assert (fabric["name"], fabric["links"], fabric["problems"]) == (name, 5, [])


def test_identity_survives_failover_and_the_loss_of_all_managers(site: Site) -> None:
    name, standby = site.scan()["name"], site.fabric.port_guid("sm-b")
    site.fabric.kill_manager("sm-a")
    wait_until(
        lambda: (
            [(one["guid"], one["state"]) for one in site.scan()["subnet_managers"]] == [(standby, "master")]
        ),
        "the standby takes over",
        every=0.5,
    )
    site.wait_event(f"{name}: subnet managers changed to master {standby}")
    site.wait_problems()
    site.fabric.kill_manager("sm-b")
    site.wait_problems("sminfo")
    assert site.scan()["name"] == name


def test_doctor_connects_to_every_card(site: Site) -> None:
    def results() -> dict[str, str]:
        return {
            check["name"]: check["result"] for check in site.document("doctor", "--node", "gpu-1")["checks"]
        }

    found = results()
    assert found.keys() >= {"mtu ibsim0/1", "hugepages", "memlock"}
    assert found.items() >= {"rdma ibsim0/1": "ok", "card L0P0": "ok", "card L0P1": "ok"}.items()
    site.cluster.cards[1].kill()
    assert results().items() >= {"card L0P0": "ok", "card L0P1": "failed"}.items()
    assert site.cli("doctor", "--node", "gpu-1").returncode == 1
    assert "there is no node" in site.cli("doctor", "--node", "gpu-9").stderr
