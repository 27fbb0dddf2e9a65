"""The storage pod's `akv serve`, run as a plain process. These tests need only Helm and akv's programs."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from controlplane.base.programs import find_program
from controlplane.model.nvme import new_card_key
from controlplane.server.drives.listing import choose_cards
from tests.support.addresses import LoopbackNet
from tests.support.k8s.release import render
from tests.support.procs import Program, wait_until
from tests.support.softcard import card_cli


def cards_container(manifests: dict[str, Any]) -> Any:
    containers = manifests["StatefulSet/akv-storage"]["spec"]["template"]["spec"]["containers"]
    return next(container for container in containers if container["name"] == "cards")


def test_every_claimed_device_is_served() -> None:
    manifests = render("storage-only", "storage.drivesPerHost=17")
    container = cards_container(manifests)
    devices = container["volumeDevices"]
    claims = manifests["StatefulSet/akv-storage"]["spec"]["volumeClaimTemplates"][1:]
    assert [device["name"] for device in devices] == [claim["metadata"]["name"] for claim in claims]
    assert [device["devicePath"] for device in devices] == container["args"][-17:]


def test_rendered_arguments_start_cards_at_the_pods_address(
    short_path: Path, loopback_net: LoopbackNet
) -> None:
    container = cards_container(render("storage-pods", "storage.drivesPerHost=3,storage.drivesPerCard=2"))
    address = loopback_net.host(1)
    arguments = " ".join(container["args"]).replace("=512G", "=16M")
    arguments = arguments.replace("$(POD_IP)", address).replace("[::]", address)
    arguments = arguments.replace("/var/lib/akv", "/data/state").replace("/data", str(short_path))
    for number in range(3):
        (short_path / f"drive-{number}").mkdir()
    key = short_path / "key"
    key.touch(0o600)
    key.write_text(new_card_key())

    def endpoints() -> set[tuple[str, str]]:
        cards = json.loads(card_cli("list", "--json", f"--state-dir={short_path}/state/cards").stdout)[
            "cards"
        ]
        running = [card for card in cards if card["state"] == "running"]
        return {(path["traddr"], path["trsvcid"]) for card in running for path in card["addresses"]}

    with Program(["env", f"AWC_DHCHAP_SECRET_FILE={key}", find_program("akv"), "serve", *arguments.split()]):
        wait_until(lambda: endpoints() == {(address, "4420"), (address, "4421")}, "two cards run")


def test_pod_that_loses_its_volumes_keeps_its_serials(tmp_path: Path) -> None:
    def serials(pod: str, drives: int) -> list[str]:
        volumes = [tmp_path / pod / f"drive-{number}" for number in range(drives)]
        for volume in volumes:
            volume.mkdir(parents=True, exist_ok=True)
        cards = choose_cards(volumes, 16 << 20, tmp_path / pod, width=1, serial_seed=pod)
        return [card.serial for card in cards]

    [first] = serials("pod-0", 1)
    both = serials("pod-0", 2)
    assert both[0] == first != both[1]
    shutil.rmtree(tmp_path / "pod-0")
    assert serials("pod-0", 2) == both
    assert set(serials("pod-1", 2)).isdisjoint(both)
