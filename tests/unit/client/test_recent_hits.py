from akv_client.restore.recent_hits import RecentHits


def test_most_recent_blocks_know_their_card() -> None:
    hits = RecentHits(capacity=4)
    hits.record([b"a0", b"a1", b"a2"], card=7)
    hits.record([b"a0", b"b1", b"b2"], card=8)
    assert list(map(hits.card_of, [b"a0", b"a1", b"a2", b"b2"])) == [8, 0, 7, 8]
