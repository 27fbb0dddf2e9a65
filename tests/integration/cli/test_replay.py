"""`akv replay` and background traffic against a real dataplane and cards."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from akv.cli.local import LocalCluster
from akv.cli.replay.replayer import Replayer, block_value, unlimited_cache_hits
from akv.cli.replay.synthetic import load_prompts
from akv.cli.replay.traffic import Traffic
from tests.support.akv_command import run_akv, start_akv, write_conversations, write_trace

BLOCK_BYTES = 4096
Replay = Callable[..., tuple[object, dict[str, Any]]]


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[LocalCluster]:
    with LocalCluster(
        cards=2,
        persistent=True,
        capacity=64 << 20,
        settings={"lookup_timeout_ms": 4000},
    ) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    for card in shared_cluster.cards:
        card.start()
        card.control("fault clear")
    shared_cluster.gateway.start()
    shared_cluster.wait_active()
    return shared_cluster


@pytest.fixture
def trace(tmp_path: Path) -> Path:
    return write_trace(tmp_path / "trace.jsonl", [[0, 1, 2, 3], [0, 1, 2, 4, 5], [0, 6], [0, 1, 2, 4, 5, 7]])


@pytest.fixture
def replay(cluster: LocalCluster, trace: Path, capsys: pytest.CaptureFixture[str]) -> Replay:
    """Replay `trace` in a namespace named after its directory, and return the exit code and the totals."""

    def run(*options: object) -> tuple[object, dict[str, Any]]:
        if "--host" not in options:
            options += ("--socket", cluster.gateway.socket)
        code = run_akv(
            "replay",
            "--json",
            "--trace",
            trace,
            "--namespace",
            trace.parent.name,
            "--block-bytes",
            BLOCK_BYTES,
            *options,
        )
        return code, json.loads(capsys.readouterr().out)

    return run


@pytest.mark.parametrize("tcp", [False, True])
def test_hits_equal_those_of_one_cache(cluster: LocalCluster, replay: Replay, tcp: bool) -> None:
    code, totals = replay(
        *(("--host", cluster.gateway.address, "--port", cluster.gateway.port) if tcp else ())
    )
    assert code == 0
    assert totals["hit_ratio"] == totals["expected_hit_ratio"] == 9 / 17
    assert totals["put_blocks"] == totals["stored_blocks"] == 8, "only new blocks are stored"


def test_agentic_conversations_share_no_blocks(replay: Replay, trace: Path) -> None:
    turns = [(0.0, [[1, 5]]), (9.0, [[1, 4], [5, 8]])]
    write_conversations(trace, turns, turns)
    code, totals = replay()
    assert (code, totals["stored_blocks"]) == (0, 14)
    assert totals["hit_ratio"] == totals["expected_hit_ratio"] == 6 / 20


def test_wrong_block_fails_the_run(cluster: LocalCluster, replay: Replay, trace: Path) -> None:
    [keys] = load_prompts(trace, 1)
    values = [bytearray(block_value(key, BLOCK_BYTES)) for key in keys]
    values[1][-1] ^= 1
    values[2] = values[3]
    with cluster.gateway.connect(trace.parent.name, timeout=60) as client:
        client.put(keys, values)
    code, totals = replay("--requests", 1)
    assert (code, totals["hit_blocks"], totals["wrong_blocks"]) == (1, 2, 2)


def test_unreadable_blocks_fail_the_run_unless_allowed(cluster: LocalCluster, replay: Replay) -> None:
    def fail_one_prompt() -> None:  # More errors would take both cards out of service.
        for card in cluster.cards:
            card.control("fault retrieve error count=4")

    replay("--requests", 1)
    fail_one_prompt()
    code, totals = replay("--requests", 1)
    assert (code, totals["unread_blocks"], totals["wrong_blocks"], totals["client_errors"]) == (3, 4, 0, 0)
    fail_one_prompt()
    code, totals = replay("--requests", 1, "--allow-evictions")
    assert (code, totals["unread_blocks"]) == (0, 4)


def test_lost_writes_fail_the_run(cluster: LocalCluster, replay: Replay) -> None:
    for card in cluster.cards:
        card.control("fault store error")
    code, totals = replay()
    assert (code, totals["stored_blocks"]) == (3, 0)


@pytest.mark.parametrize("kill_gateway", [False, True])
def test_loop_ends_with_totals(cluster: LocalCluster, trace: Path, kill_gateway: bool) -> None:
    gateway = cluster.gateway
    hits = gateway.status().counters["hits"]
    with start_akv("replay", "--loop", "--trace", trace, "--socket", gateway.socket) as program:
        cluster.wait_until(lambda: gateway.status().counters["hits"] > hits + 50, "several passes")
        if kill_gateway:
            gateway.dataplane.kill()
            assert program.wait_exit() == 3
        else:
            assert program.stop() == 0
        assert " 0 wrong blocks" in program.tail()


def test_traffic_attributes_misses_and_errors(cluster: LocalCluster) -> None:
    prompts, victim = load_prompts(None, 40), cluster.cards[0]
    with cluster.gateway.connect("traffic", timeout=60) as client:
        traffic = Traffic(Replayer(client, 256), prompts, pause=0.001)
        assert traffic.populate(cluster.gateway) == unlimited_cache_hits(prompts)
        with traffic:
            with traffic.observe() as card_down:
                victim.kill()
            victim.start()
            cluster.wait_active()
            with traffic.observe() as recovered:
                pass
            with traffic.observe() as gateway_down:
                cluster.gateway.dataplane.kill()
    assert card_down.missed == traffic.dialogs_by_card[victim.serial]
    assert not card_down.stats.client_errors
    assert not recovered.missed
    assert gateway_down.stats.client_errors
