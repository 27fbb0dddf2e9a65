from akv_client.transfer.chains import Chain, ChainIndex


def test_mixed_batch_is_split_into_chains_with_their_prefixes() -> None:
    index = ChainIndex()
    index.record([b"system", b"a1", b"a2", b"a3"])
    index.record([b"system", b"b1", b"b2"])
    assert index.split([b"a2", b"b1", b"unknown", b"a3", b"b2"]) == [
        Chain([b"system", b"b1", b"b2"], {1: 1, 2: 4}),
        Chain([b"system", b"a1", b"a2", b"a3"], {2: 0, 3: 3}),
        Chain([b"unknown"], {0: 2}),
    ]
    assert index.split([b"system", b"a1", b"b1"]) == [
        Chain([b"system", b"b1"], {0: 0, 1: 2}),
        Chain([b"system", b"a1"], {1: 1}),
    ]
    assert index.split([b"a1", b"a3"]) == [Chain([b"system", b"a1", b"a2", b"a3"], {1: 0, 3: 1})]


def test_chain_index_forgets_the_least_recent_lookup() -> None:
    index = ChainIndex(capacity=2)
    for name in (b"a", b"b", b"a", b"c"):
        index.record([name, name + b"1"])
    assert [chain.hashes[:-1] for chain in index.split([b"a1", b"b1", b"c1"])] == [[b"c"], [], [b"a"]]


def test_chain_index_tolerates_cycles() -> None:
    index = ChainIndex()
    index.record([b"a", b"b", b"a"])
    assert index.split([b"a"]) == [Chain([b"b", b"a"], {1: 0})]
