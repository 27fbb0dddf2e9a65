"""The chart's grouping of drives into cards. These tests need only Helm and akv-softcard."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.k8s.commands import run
from tests.support.k8s.release import render
from tests.support.procs import Program
from tests.support.softcard import card_cli, softcard_program


def cards(manifests: dict[str, Any]) -> list[Any]:
    containers = manifests["StatefulSet/akv-storage"]["spec"]["template"]["spec"]["containers"]
    return [container for container in containers if container["name"].startswith("card-")]


def files(card: Any) -> list[str]:
    return [argument.removeprefix("--file=") for argument in card["args"] if argument.startswith("--file=")]


@pytest.mark.parametrize(
    ("setting", "widths"),
    [
        ("storage.drivesPerHost=8", [8]),
        ("storage.drivesPerHost=17", [6, 6, 5]),
        ("storage.drivesPerHost=3,storage.drivesPerCard=2", [2, 1]),
    ],
)
def test_drives_form_balanced_cards(setting: str, widths: list[int]) -> None:
    manifests = render("storage-only", setting)
    assert [len(files(card)) for card in cards(manifests)] == widths
    devices = [device for card in cards(manifests) for device in card["volumeDevices"]]
    assert [device["devicePath"] for device in devices] == [p for c in cards(manifests) for p in files(c)]
    claims = manifests["StatefulSet/akv-storage"]["spec"]["volumeClaimTemplates"][1:]
    assert [device["name"] for device in devices] == [claim["metadata"]["name"] for claim in claims]
    ports = manifests["NetworkPolicy/akv-storage"]["spec"]["ingress"][2]["ports"][2:]
    assert [port["port"] for port in ports] == [c["ports"][0]["containerPort"] for c in cards(manifests)]


def test_eight_more_drives_leave_a_card_of_eight_unchanged() -> None:
    [before] = cards(render("storage-only", "storage.drivesPerHost=8"))
    after, _ = cards(render("storage-only", "storage.drivesPerHost=16"))
    assert after["args"] == before["args"]


def test_rendered_cards_start_and_take_each_others_drives(tmp_path: Path) -> None:
    def serve(setting: str) -> list[int]:
        """Run each card with small files in place of its volumes, and return how many drives it uses."""
        widths = []
        for number, card in enumerate(cards(render("shared-cache", f"storage.drivesPerHost=3,{setting}"))):
            arguments = " ".join(word for word in card["args"] if not word.startswith("--dhchap"))
            arguments = f"--listen=127.0.0.1:0 {arguments}".replace("=512G", "=16M")
            arguments = re.sub(r"\$\(POD_\w+\)", "0", arguments)
            arguments = re.sub(r"/data/(drive-\d+)/card", rf"{tmp_path}/\1", arguments)
            state = f"--state-dir={tmp_path}/cards"
            memory = f"--memory-limit={card['resources']['limits']['memory'].removesuffix('i')}"
            with Program([softcard_program(), "serve", *arguments.split(), state, memory]) as program:
                program.wait_event("ready")
                widths.append(
                    len(json.loads(card_cli("ctl", state, f"--id=xdp{number}", "stats").stdout)["drives"])
                )
        return widths

    assert serve("storage.drivesPerCard=2") == [2, 1]
    assert serve("storage.drivesPerCard=3") == [3]
    assert serve("storage.drivesPerCard=1") == [1, 1, 1]


@pytest.mark.parametrize(("address", "host"), [("192.0.2.1", "192.0.2.1"), ("2001:db8::1", "[2001:db8::1]")])
def test_card_listens_on_its_pods_address(address: str, host: str) -> None:
    [card] = cards(render("shared-cache"))
    script = card["command"][2].replace("/etc/akv/dhchap/key", __file__).replace("exec akv-softcard", "echo")
    assert run("env", f"POD_IP={address}", "sh", "-c", script).split() == ["serve", f"--listen={host}:4420"]
