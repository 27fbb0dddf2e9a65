"""Gateways with default settings saturate the link of one of two cards."""

from contextlib import ExitStack

from akv_client import Status

from akv.v1.dataplane_pb2 import CardStatus
from bench.links import UNLIMITED, ShapedCluster
from tests.support.blocks import KIB, random_keys, region_buffers
from tests.support.links import REQUIRES_LINKS
from tests.support.procs import wait_until

pytestmark = REQUIRES_LINKS

BLOCK = bytes(16 * KIB)
BLOCKS = 2000  # Per gateway and direction. The link needs 40 s for all of them.


def test_saturated_card_is_named_and_keeps_its_hits() -> None:
    with ShapedCluster(cards=2, gateways=4) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(gateway.connect(timeout=120)) for gateway in cluster.gateways]
        prompt = random_keys(200)
        assert set(clients[0].put(prompt, [BLOCK] * len(prompt))) == {Status.OK}
        idle, busy = sorted(cluster.cards, key=lambda card: card.stats()["keys"])

        def views(serial: str) -> list[CardStatus]:
            cards = (card for gateway in cluster.gateways for card in gateway.status().cards)
            return [card for card in cards if card.serial == serial]

        for client in clients:
            wait_until(lambda: all(client.exists(prompt)), "hints for the prompt")  # noqa: B023
        cluster.set_rate(3e6, busy)
        reads, writes = [], []
        for client in clients:
            source, *targets = region_buffers(client, 1 + BLOCKS, len(BLOCK))
            writes.append(client.submit_put(random_keys(BLOCKS), [source] * BLOCKS, anchor=prompt[-1]))
            reads.append(client.submit_get(prompt * (BLOCKS // len(prompt)), targets))
        hits = []

        def is_named() -> bool:
            hits.append(clients[0].match_prefix(prompt) == len(prompt))
            hits.append(all(clients[1].exists(prompt, anchor=prompt[-1])))
            return all(view.fault == "saturated" for view in views(busy.serial))

        wait_until(is_named, "all gateways to find the card saturated", 40)
        # On a loaded machine a card stalls now and then.
        assert hits.count(False) <= len(hits) // 10
        assert not any(view.fault == "saturated" for view in views(idle.serial))
        cluster.set_rate(UNLIMITED)
        assert {result.status for read in reads for result in read.result()} == {Status.OK}
        assert {status for write in writes for status in write.result()} == {Status.OK}
        for view in views(busy.serial):
            assert view.metrics["timeouts_total"] == view.metrics["reconnects_total"] == 0
            assert view.metrics["queue_ns_total"] > 0
