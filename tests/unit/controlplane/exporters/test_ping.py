"""Loss windows, the targets file and ping rounds, without sockets."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.exporters.ping import PingCollector
from controlplane.exporters.ping_targets import (
    PingTarget,
    PingTargets,
    PingTargetsError,
    encode_targets,
    parse_targets,
    ping_targets,
)
from controlplane.exporters.pinger import LossWindow, Pinger, PingOptions, ProbeError, TargetsFile
from tests.support.dns import FakeDns

A, B = PingTarget("storage-2", "192.0.2.2"), PingTarget("storage-3", "2001:db8::3")


def test_loss_needs_minimum_probes() -> None:
    window = LossWindow(10.0, 3)
    for second in range(2):
        window.record(second, None)
    assert window.loss_percent(1) is None
    window.record(2, 0.5)
    assert window.loss_percent(2) == pytest.approx(200 / 3)
    assert (window.round_trip(2), window.sent, window.received) == (0.5, 3, 1)


def test_window_expires_but_counters_accumulate() -> None:
    window = LossWindow(10.0, 1)
    window.record(0, None)
    window.record(9, 0.1)
    assert window.loss_percent(9.5) == 50
    assert window.loss_percent(10) == 0
    assert window.loss_percent(100) is None
    assert (window.sent, window.received) == (2, 1)


@given(st.lists(st.tuples(st.floats(0, 5), st.none() | st.floats(0, 1)), max_size=60))
def test_loss_is_fraction_of_recent_probes(steps: list[tuple[float, float | None]]) -> None:
    window, now = LossWindow(20.0, 5), 0.0
    history: list[tuple[float, float | None]] = []
    for pause, outcome in steps:
        now += pause
        window.record(now, outcome)
        history.append((now, outcome))
    recent = [outcome for at, outcome in history if at > now - 20.0]
    expected = 100 * recent.count(None) / len(recent) if len(recent) >= 5 else None
    assert window.loss_percent(now) == expected


def test_targets_round_trip() -> None:
    targets = ping_targets("storage-1", [B, A, A])
    assert targets.targets == (A, B)
    assert parse_targets(encode_targets(targets)) == targets


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"{", "Invalid JSON"),
        (b"[]", "object"),
        (b'{"version": 2, "source": "a", "targets": []}', "^version: "),
        (b'{"version": 1, "source": "a"}', "^targets: "),
        (b'{"version": 1, "source": "a b", "targets": []}', "^source: "),
        (b'{"version": 1, "source": "a", "targets": [{"host": "b"}]}', "^targets.0.address: "),
        (b'{"version": 1, "source": "a", "targets": [{"host": "b", "address": "-"}]}', "neither an IP"),
        (b'{"version": 1, "source": "a", "targets": [{"host": 7, "address": "::1"}]}', "^targets.0.host: "),
    ],
)
def test_invalid_targets_file_is_rejected(content: bytes, message: str) -> None:
    with pytest.raises(PingTargetsError, match=message):
        parse_targets(content)


def test_too_many_targets_are_rejected() -> None:
    many = [PingTarget("h", f"10.0.{n // 250}.{n % 250}") for n in range(257)]
    with pytest.raises(PingTargetsError, match="257 targets; at most 256"):
        ping_targets("storage-1", many)


@given(st.binary(max_size=200))
def test_parser_rejects_arbitrary_bytes(content: bytes) -> None:
    with pytest.raises(PingTargetsError):
        parse_targets(content)


class FakeNetwork:
    """Scripted probe results by address."""

    def __init__(self) -> None:
        self.outcomes: dict[str, float | ProbeError | None] = {A.address: 0.001, B.address: 0.002}
        self.now = 0.0

    async def probe(self, address: str, _seconds: float) -> float | None:
        outcome = self.outcomes[address]
        if isinstance(outcome, ProbeError):
            raise outcome
        return outcome

    def clock(self) -> float:
        self.now += 0.1
        return self.now


def samples(pinger: Pinger) -> dict[tuple[str, str], float]:
    """Samples by (name, destination)."""
    families = PingCollector(pinger).collect()
    return {(s.name, s.labels.get("destination", "")): s.value for f in families for s in f.samples}


def write(path: Path, *targets: PingTarget) -> None:
    path.write_bytes(encode_targets(PingTargets("storage-1", targets)))


async def test_rounds_measure_each_target_and_reload_file(tmp_path: Path) -> None:
    path, network = tmp_path / "targets.json", FakeNetwork()
    write(path, A, B)
    network.outcomes[B.address] = None
    pinger = Pinger(TargetsFile(path), network.probe, PingOptions(), network.clock)
    for _ in range(6):
        await pinger.round()
    values = samples(pinger)
    assert values["ping_loss_percent", "storage-2"] == 0
    assert values["ping_loss_percent", "storage-3"] == 100
    assert values["ping_sent_total", "storage-3"] == 6
    assert values["ping_received_total", "storage-3"] == 0
    assert (values["ping_socket_up", ""], values["ping_targets_up", ""]) == (1, 1)
    write(path, A)
    await pinger.round()
    assert ("ping_sent_total", "storage-3") not in samples(pinger)
    assert samples(pinger)["ping_sent_total", "storage-2"] == 7


async def test_name_is_followed_and_has_no_loss_while_unresolved(tmp_path: Path, dns: FakeDns) -> None:
    path, network = tmp_path / "targets.json", FakeNetwork()
    write(path, PingTarget("storage-2", "storage-2.test"))
    network.outcomes["192.0.2.1"] = None
    pinger = Pinger(TargetsFile(path), network.probe, PingOptions(), network.clock)
    losses = []
    for addresses in (["192.0.2.1"], ["192.0.2.2"], []):
        dns.records["storage-2.test"] = addresses
        for _ in range(6):
            await pinger.round()
        losses.append(samples(pinger).get(("ping_loss_percent", "storage-2")))
    assert losses == [100, 0, None]


async def test_invalid_or_missing_file_keeps_last_targets(tmp_path: Path) -> None:
    path, network = tmp_path / "targets.json", FakeNetwork()
    pinger = Pinger(TargetsFile(path), network.probe, PingOptions(), network.clock)
    await pinger.round()
    assert samples(pinger)["ping_targets_up", ""] == 0
    write(path, A)
    await pinger.round()
    path.write_text("garbage")
    await pinger.round()
    assert samples(pinger)["ping_targets_up", ""] == 0
    path.unlink()
    await pinger.round()
    assert samples(pinger)["ping_sent_total", "storage-2"] == 3


async def test_send_failure_is_not_reported_as_loss(tmp_path: Path) -> None:
    path, network = tmp_path / "targets.json", FakeNetwork()
    write(path, A)
    pinger = Pinger(TargetsFile(path), network.probe, PingOptions(), network.clock)
    for _ in range(6):
        await pinger.round()
    network.outcomes[A.address] = ProbeError("no sockets")
    await pinger.round()
    values = samples(pinger)
    assert values["ping_socket_up", ""] == 0
    assert ("ping_loss_percent", "storage-2") not in values
    assert values["ping_sent_total", "storage-2"] == 6
