import pytest
from akv_client.connector_options import ConnectorOptions
from akv_client.restore.recent_hits import RecentHits, Restore


def test_recent_hits_know_their_card_and_what_follows() -> None:
    hits = RecentHits(capacity=4)
    hits.record([b"a0", b"a1", b"a2"], card=7)
    hits.record([b"b0", b"b1"], card=8)
    found = map(hits.find, [b"a0", b"a1", b"a2", b"b1"])
    assert [(restore.card, following) for restore, following in found] == [(7, 2), (7, 1), (0, 0), (8, 0)]


@pytest.mark.parametrize(
    ("tokens_per_second", "always_load", "finishes"),
    [(5000, False, True), (1000, False, False), (1000, True, True), (100, True, False)],
)
def test_restore_in_small_calls_finishes_or_ends_soon_after_a_slowdown(
    tokens_per_second: int, always_load: bool, finishes: bool
) -> None:
    options = ConnectorOptions(always_load=always_load)
    restore = Restore(card=1)
    restore.record(50_000, 1)
    loaded = 0
    while loaded < 50_000 and restore.check_pace(options, 50_000 - loaded):
        restore.record(100, 100 / tokens_per_second)
        loaded += 100
    assert (loaded == 50_000) == finishes
    assert finishes or loaded / tokens_per_second <= 2 * options.io_timeout
