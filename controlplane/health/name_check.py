"""Tells a mistyped name in a clear from a name that clients have used.

See docs/internals/architecture.md#clears.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from difflib import get_close_matches

from akv.v1 import cache_pb2 as pb
from controlplane.health.namespace_usage import NamespaceUsage
from controlplane.model.namespace_names import full_name, namespace_id, split_name

_MAX_SIMILAR_NAMES = 5


def check_name(name: str, served: Iterable[str], doubt: str | None) -> pb.NameCheck:
    """Look for a namespace or a tenant's full name among the names that have had a client.

    `doubt` is a clause that says why `served` may be incomplete, or None if it is complete.
    """
    tenants = defaultdict(set)
    for namespace, tenant in map(split_name, served):
        tenants[namespace].add(tenant)
    namespace, tenant = split_name(name)
    if namespace not in tenants:
        similar = _similar(namespace, tenants)
    elif tenant and tenant not in tenants[namespace]:
        similar = [full_name(namespace, other) for other in _similar(tenant, tenants[namespace] - {""})]
    else:
        return pb.NameCheck(used=True)
    return pb.NameCheck(used=None if doubt else False, doubt=doubt or "", similar_names=similar)


def check_name_on_cards(
    name: str, usage: NamespaceUsage, served: Iterable[str], cleared: Iterable[str], doubt: str | None = None
) -> pb.NameCheck:
    """Like `check_name`, with the names and the blocks on the cards as further signs of use."""
    # Blocks have their name's id even if no gateway has sent the name.
    stored = {each for each in (name, *cleared) if namespace_id(each) in usage.live}
    known = {*served, *usage.served, *stored}
    return check_name(name, known, doubt or card_doubt(usage, known))


def card_doubt(usage: NamespaceUsage, known: Iterable[str]) -> str | None:
    """Return a clause that says why the cards may have blocks of other names than `known`, or None."""
    if usage.unreported_cards:
        return f"the card {min(usage.unreported_cards)} does not report its namespaces"
    if (usage.live + usage.retired).keys() - set(map(namespace_id, known)):
        return "the cards hold blocks whose names are unknown"
    return None


def _similar(word: str, candidates: Iterable[str]) -> list[str]:
    spellings = defaultdict(list)
    for candidate in sorted(candidates):
        spellings[candidate.casefold()].append(candidate)
    matches = get_close_matches(word.casefold(), spellings, _MAX_SIMILAR_NAMES)
    return [spelling for match in matches for spelling in spellings[match]][:_MAX_SIMILAR_NAMES]
