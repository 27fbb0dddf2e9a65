"""The clears that a server adopts from peers, and the clears that a joining server gives up."""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Mapping
from pathlib import Path

import pytest

from controlplane.model.namespace_names import MAX_NAME_BYTES, Clear, ClearTable, full_name
from controlplane.server.peers.clears import (
    COMMON_CLEARS,
    COMMON_TENANT_CLEARS,
    MAX_BACKLOG,
    RESERVE_CLEARS,
    Digests,
    clears_for,
    own_clears,
    relayed_clears,
    select_clears,
    with_omitted_clears,
)
from controlplane.server.peers.discovery import MET_PEERS_FILE, PeerSettings
from controlplane.server.peers.joining import GivenUpClears, StartingClears
from controlplane.server.peers.messages import MAX_CLEARS, Answer, Inquiry
from controlplane.server.peers.protocol import MAX_ANSWER_BYTES, read_answer
from controlplane.server.peers.secret import PeerSecret
from dataplane.saved_generations import GenerationsFile
from tests.support.broken_peer import answer_fields

NOW = 1.8e9
CLEAR = Clear(NOW, "0" * 32)
LATER = Clear(NOW + 1, "1" * 32)


def invented(count: int) -> dict[str, Clear]:
    return {secrets.token_hex(8): CLEAR for _ in range(count)}


def answer(own: Mapping[str, Clear] | None = None, relayed: Mapping[str, Clear] | None = None) -> Answer:
    return Answer(**answer_fields(clears=own or {}, relayed_clears=relayed or {}))


def adopted(known: Mapping[str, Clear], *in_use: str, **answers: Answer) -> dict[str, Clear]:
    return select_clears(known, answers, in_use=in_use, now=NOW).adopted


def test_only_the_latest_clear_is_adopted() -> None:
    earlier = answer({"a": CLEAR, "b": CLEAR})
    assert adopted({"a": LATER}, one=answer(relayed={"b": LATER}), other=earlier) == {"b": LATER}


@pytest.mark.parametrize("count", [100, 1000, 3 * COMMON_CLEARS])
def test_a_flood_leaves_room_for_the_users_clears(count: int) -> None:
    known = invented(COMMON_CLEARS - 10)
    for _ in range(20):
        known |= adopted(known, broken=answer(invented(count), invented(count)))
    assert COMMON_CLEARS <= len(known) <= COMMON_CLEARS + (20 if count <= MAX_BACKLOG else 0)

    old = next(iter(known))
    honest = answer({"new": CLEAR}, {old: LATER, "in use": CLEAR, "idle": CLEAR})
    selection = select_clears(known, {"honest": honest}, in_use=["in use"], now=NOW)
    assert selection.adopted.keys() == {"new", old, "in use"}
    assert selection.refused == {"honest": {"idle"}}


def test_the_reserve_has_an_end() -> None:
    """Threat model: a peer cannot make another server save unbounded state, or block its clears with a flood
    of invented ones.
    """
    assert not adopted(invented(COMMON_CLEARS + RESERVE_CLEARS), "new", peer=answer({"new": CLEAR}))


def test_a_new_server_gets_the_real_clears_of_a_full_table_during_a_flood() -> None:
    table = ClearTable(
        {"old": CLEAR, **invented(COMMON_CLEARS), "own": CLEAR, "new": CLEAR}, frozenset(["own"])
    )
    honest = answer(own_clears(table), relayed_clears(table))
    assert adopted({}, broken=answer(invented(MAX_CLEARS)), honest=honest).keys() >= {"old", "own", "new"}


def test_a_clear_that_no_later_clear_could_replace_is_refused() -> None:
    """Threat model: a peer cannot date a clear so that no later clear replaces it."""
    assert not adopted({"a": CLEAR}, peer=answer({"a": Clear(1e300, CLEAR.nonce)}))


def of_tenants(count: int) -> dict[str, Clear]:
    return {full_name("chat", name): clear for name, clear in invented(count).items()}


def test_tenants_and_namespaces_do_not_take_each_others_room() -> None:
    namespaces = invented(2 * MAX_BACKLOG)
    known = of_tenants(COMMON_TENANT_CLEARS + RESERVE_CLEARS)
    assert adopted(known, peer=answer(of_tenants(10) | namespaces)) == namespaces
    tenants = of_tenants(COMMON_TENANT_CLEARS)
    assert adopted(invented(COMMON_CLEARS + RESERVE_CLEARS), peer=answer(tenants | namespaces)) == tenants


def test_an_answer_has_only_the_kinds_that_the_caller_lacks_and_knows() -> None:
    tenants = of_tenants(1)
    table = ClearTable({"a": CLEAR, **tenants})
    digests = Digests.of(table)

    def sent(namespaces: str, tenants: str | None) -> dict[str, Clear]:
        fields = {"nonce": "", "address": "127.0.0.1", "instance": "", "host": ""}
        inquiry = Inquiry(**fields, clears_digest=namespaces, tenant_clears_digest=tenants)
        return clears_for(inquiry, table, digests).get("relayed_clears", {})

    assert sent("other", "other") == table.clears
    assert sent(digests.namespaces, "other") == tenants
    assert sent(*digests) == {}
    # A release without tenants sends no digest of theirs, and computes the same one for the namespaces.
    assert sent("other", None) == {"a": CLEAR}
    assert digests.namespaces == Digests.of(ClearTable({"a": CLEAR})).namespaces
    earlier = with_omitted_clears(
        Answer(**answer_fields(clears_digest=digests.namespaces)), table.clears, digests
    )
    assert earlier.relayed_clears == {"a": CLEAR}


def test_the_largest_table_fits_into_an_answer() -> None:
    suffixes = itertools.product("\x01\x02\x03\x04", repeat=7)
    names = ("".join(suffix).rjust(MAX_NAME_BYTES, "\x01") for suffix in suffixes)
    clears = dict.fromkeys(itertools.islice(names, MAX_CLEARS), Clear(-1.2345678901234567e-100, CLEAR.nonce))
    body = answer(clears).model_dump_json().encode()
    assert len(body) < MAX_ANSWER_BYTES - (1 << 20)
    assert isinstance(read_answer(body), Answer)


def peers(secret: str = "s", names: str = "ab") -> PeerSettings:
    return PeerSettings(list(names), PeerSecret(secret.encode() * 32))


def start(directory: Path, settings: PeerSettings | None) -> tuple[int, GivenUpClears | None]:
    clears = StartingClears(directory, settings)
    clears.save()
    return GenerationsFile(directory).read()[0].card_epoch, clears.given_up


def change(directory: Path, **fields: object) -> None:
    """Change the saved state as the dataplane would."""
    file = GenerationsFile(directory)
    file.write(file.read()[0].model_copy(update=fields))


def saved_clears(directory: Path) -> dict[str, Clear]:
    return GenerationsFile(directory).read()[0].clears


@pytest.mark.parametrize(
    ("starts", "has_met_peers", "keeps_clears"),
    [
        ([peers()], False, True),
        ([peers("t")], False, False),
        ([peers(names="abc")], False, False),
        ([peers("t", "a")], True, True),
        ([peers(names="cd")], True, True),
        ([peers("t", "cd")], True, False),
        ([peers("t"), peers("t", "cd")], True, False),
        ([peers(names="cd"), peers("t", "cd")], True, False),
    ],
)
def test_a_server_keeps_its_clears_unless_it_moves_to_another_group(
    tmp_path: Path, starts: list[PeerSettings], has_met_peers: bool, keeps_clears: bool
) -> None:
    assert start(tmp_path, peers()) == (0, None)
    if has_met_peers:
        (tmp_path / MET_PEERS_FILE).write_text(peers().group.model_dump_json())
    change(tmp_path, clears={"a": CLEAR})
    assert start(tmp_path, None) == (0, None)
    *_, (epoch, given_up) = (start(tmp_path, settings) for settings in starts)
    assert (epoch == 0, given_up is None, bool(saved_clears(tmp_path))) == (keeps_clears,) * 3


def test_a_returning_server_gives_up_only_the_clears_that_it_made_alone(tmp_path: Path) -> None:
    start(tmp_path, peers())
    shared = {"kept": CLEAR, "repeated": CLEAR}
    change(tmp_path, clears=shared)
    start(tmp_path, None)
    change(tmp_path, clears=shared | {"repeated": LATER, "new": LATER})
    start(tmp_path, None)

    epoch, given_up = start(tmp_path, peers())
    assert given_up is not None
    assert given_up.namespaces == ["new", "repeated"]
    assert saved_clears(tmp_path) == shared
    assert start(tmp_path, None) == start(tmp_path, peers()) == (epoch, None)
    assert epoch != 0


@pytest.mark.parametrize(
    ("fields", "is_emptied"),
    [({}, False), ({"namespaces": {"a": "1"}}, True), ({"default_generation": "1"}, True)],
)
def test_a_former_cluster_member_gives_up_the_clusters_clears(
    tmp_path: Path, fields: dict[str, object], is_emptied: bool
) -> None:
    change(tmp_path, cluster_uuid="one", **fields)
    assert (start(tmp_path, peers())[0] != 0) == is_emptied
    saved, _ = GenerationsFile(tmp_path).read()
    assert (saved.cluster_uuid, saved.shared_generation("a")) == ("", "")


def test_cards_that_have_served_a_cluster_are_emptied_once(tmp_path: Path) -> None:
    StartingClears(tmp_path, None, in_cluster=True).save()
    assert StartingClears(tmp_path, peers()).given_up  # A start that is refused changes nothing.
    epoch, given_up = start(tmp_path, peers())
    assert given_up
    assert start(tmp_path, peers()) == (epoch, None)


@pytest.mark.parametrize("content", [b"damaged", None])
def test_each_loss_of_the_clears_empties_the_cards(tmp_path: Path, content: bytes | None) -> None:
    change(tmp_path, clears={"a": CLEAR})
    epochs = {0}
    for _ in range(2):
        file = GenerationsFile(tmp_path).path
        file.unlink()
        if content is not None:
            file.write_bytes(content)
        epoch, given_up = start(tmp_path, peers())
        assert given_up is not None
        assert given_up.were_damaged
        epochs.add(epoch)
    assert len(epochs) == 3
