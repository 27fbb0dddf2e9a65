"""Host names in the paths of cards."""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from controlplane.gateway import card_names
from controlplane.gateway.card_names import CardResolver
from controlplane.gateway.config.schema import StorageDevice
from controlplane.gateway.control import plan_for_devices
from controlplane.model.plan import GatewayPlan
from tests.support.dns import FakeDns
from tests.support.gateway_yaml import DEVICE
from tests.support.procs import wait_until

NAME, OTHER_NAME = "card-0.cards", "card-1.cards"
NAMED = DEVICE | {"traddr": NAME}


def plan_of(*entries: object) -> GatewayPlan:
    return plan_for_devices([StorageDevice.model_validate(entry) for entry in entries], 128)


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, condition, "the resolver has caught up")


async def two_more_queries(dns: FakeDns, name: str) -> None:
    before = dns.queries.count(name)
    await until(lambda: dns.queries.count(name) >= before + 2)


@pytest.fixture
def plans() -> list[GatewayPlan]:
    return []


@pytest.fixture
async def resolver(
    plans: list[GatewayPlan], dns: FakeDns, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[CardResolver]:
    monkeypatch.setattr(card_names, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(card_names, "REFRESH_SECONDS", 3600.0)
    running = CardResolver(plans.append)
    task = asyncio.create_task(running.run())
    yield running
    task.cancel()


async def test_card_follows_its_name_and_outlasts_a_dns_outage(
    resolver: CardResolver, plans: list[GatewayPlan], dns: FakeDns
) -> None:
    resolver.set_plan(plan_of(NAMED))
    for addresses in ([], ["192.0.2.1"], [], ["192.0.2.1"], ["192.0.2.2"]):
        dns.records[NAME] = addresses
        await two_more_queries(dns, NAME)
    seen = [(card.routable, [path.traddr for path in card.paths]) for plan in plans for card in plan.cards]
    assert seen == [(False, []), (True, ["192.0.2.1"]), (True, ["192.0.2.2"])]

    after_restart: list[GatewayPlan] = []
    restarted = CardResolver(after_restart.append)
    restarted.remember(plans[-1])
    restarted.set_plan(plan_of(NAMED))
    assert after_restart == plans[-1:]


async def test_only_disconnected_cards_are_looked_up_often(resolver: CardResolver, dns: FakeDns) -> None:
    dns.records = {NAME: ["192.0.2.1"], OTHER_NAME: ["192.0.2.2"]}
    resolver.set_connected(["L0P0"])
    resolver.set_plan(plan_of(NAMED, DEVICE | {"serial": "L0P1", "traddr": OTHER_NAME}))
    await two_more_queries(dns, OTHER_NAME)
    assert dns.queries.count(NAME) == 1
    resolver.set_connected([])
    await two_more_queries(dns, NAME)


def test_entries_with_one_serial_are_paths_of_one_card() -> None:
    plan = plan_of(DEVICE, DEVICE | {"serial": "L0P1"}, DEVICE | {"transport": "rdma"})
    transports = {card.serial: {path.transport for path in card.paths} for card in plan.cards}
    assert transports == {"L0P0": {"tcp", "rdma"}, "L0P1": {"tcp"}}


async def test_only_the_exempt_entry_skips_verification_once_its_name_resolves(
    resolver: CardResolver, plans: list[GatewayPlan], dns: FakeDns
) -> None:
    dns.records[NAME] = ["127.0.0.2"]
    resolver.set_plan(plan_of(NAMED | {"insecure_skip_verify": True}, DEVICE | {"traddr": "127.0.0.3"}))
    await until(lambda: len(plans[-1].cards[0].paths) == 2)
    skips = {path.traddr: path.insecure_skip_verify for path in plans[-1].cards[0].paths}
    assert skips == {"127.0.0.2": True, "127.0.0.3": False}
