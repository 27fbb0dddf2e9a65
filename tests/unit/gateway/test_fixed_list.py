"""Host names in `storage_devices`."""

import asyncio
import socket

import pytest

from controlplane.base.config.gateway import StorageDevice
from controlplane.gateway import fixed_list
from controlplane.model.plan import GatewayPlan
from tests.support.gateway_yaml import DEVICE
from tests.support.procs import wait_until


async def test_card_follows_its_name_and_outlasts_a_dns_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [None, "192.0.2.1", None, "192.0.2.1", "192.0.2.2"]

    async def getaddrinfo(*_: object, **__: object) -> list[tuple[object, ...]]:
        if not answers or (address := answers.pop(0)) is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0))]

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(fixed_list, "RESOLVE_INTERVAL_SECONDS", 0.01)
    devices = [StorageDevice.model_validate(DEVICE | {"traddr": "card-0.cards"})]
    plans: list[GatewayPlan] = []
    task = asyncio.create_task(fixed_list.FixedList(devices, 128, None, plans.append).run())
    await asyncio.to_thread(wait_until, lambda: not answers, "all answers are used")
    task.cancel()
    seen = [(card.routable, [path.traddr for path in card.paths]) for plan in plans for card in plan.cards]
    assert seen == [(False, []), (True, ["192.0.2.1"]), (True, ["192.0.2.2"])]

    after_restart: list[GatewayPlan] = []
    fixed_list.FixedList(devices, 128, plans[-1], after_restart.append)
    assert after_restart == plans[-1:]


def test_entries_with_one_serial_are_paths_of_one_card() -> None:
    entries = [DEVICE, DEVICE | {"serial": "L0P1"}, DEVICE | {"transport": "rdma"}]
    plans: list[GatewayPlan] = []
    fixed_list.FixedList([StorageDevice.model_validate(entry) for entry in entries], 128, None, plans.append)
    transports = {card.serial: {path.transport for path in card.paths} for card in plans[0].cards}
    assert transports == {"L0P0": {"tcp", "rdma"}, "L0P1": {"tcp"}}
