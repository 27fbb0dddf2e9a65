"""DNS lookups."""

import asyncio

import pytest

from controlplane.base.resolver import ResolveError, resolve
from tests.support.dns import FakeDns

PATIENT = 60.0


async def test_answers_and_failures_are_not_cached(dns: FakeDns) -> None:
    with pytest.raises(ResolveError):
        await resolve("a.test", PATIENT)
    for addresses in (["192.0.2.2", "192.0.2.1"], ["192.0.2.3"]):
        dns.records["a.test"] = addresses
        assert list(await resolve("a.test", PATIENT)) == addresses


async def test_outage_takes_one_thread_per_name_and_stalls_nothing_else(dns: FakeDns) -> None:
    names = [f"host-{number}.test" for number in range(40)]
    dns.records = {name: ["192.0.2.1"] for name in names}
    dns.answering.clear()
    patient = asyncio.gather(*(resolve(name, PATIENT) for name in names))
    hasty = await asyncio.gather(*(resolve(name, 0.01) for name in names), return_exceptions=True)
    assert all(isinstance(result, ResolveError) for result in hasty)
    assert await resolve("192.0.2.9", PATIENT) == ("192.0.2.9",)
    await asyncio.to_thread(dns.answering.set)
    assert set(await patient) == {("192.0.2.1",)}
    assert sorted(dns.queries) == sorted(names)
