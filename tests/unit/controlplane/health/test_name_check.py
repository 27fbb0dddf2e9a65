"""The evidence from which a clear's name counts as used, unused or unknown."""

from __future__ import annotations

from controlplane.health.identify import StoredNamespace
from controlplane.health.name_check import check_name, check_name_on_cards
from controlplane.health.namespace_usage import NamespaceUsage
from controlplane.model.namespace_names import full_name, namespace_id


def test_suggestions_ignore_case_and_stay_inside_the_namespace() -> None:
    served = [full_name("chat", "acme"), full_name("batch", "acmes")]
    assert check_name("chat", served, None).used
    assert check_name("CHAT", served, None).similar_names == ["chat"]
    assert check_name(full_name("chat", "acmes"), served, None).similar_names == served[:1]


def test_a_silent_card_or_unnamed_blocks_leave_a_name_unknown() -> None:
    usage = NamespaceUsage({"card"})
    assert not check_name_on_cards("typo", usage, [], []).HasField("used")
    usage.add("card", [StoredNamespace(namespace_id("earlier"), "", 0, 1)])
    assert not check_name_on_cards("typo", usage, [], []).HasField("used")
    assert check_name_on_cards("earlier", usage, [], []).used
    # The record of a clear names the blocks, but is no use by itself.
    check = check_name_on_cards("typo", usage, [], ["earlier", "typo"])
    assert (check.HasField("used"), check.used) == (True, False)
