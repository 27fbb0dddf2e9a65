"""Parses the clients' ANNOUNCE frames, which are untrusted."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping

from akv.v1 import cache_pb2
from controlplane.model.fingerprints import MAX_PER_GATEWAY, MAX_PER_NAMESPACE, MODEL_PATTERN, PARTS_PATTERN

_LINE = re.compile(f"({MODEL_PATTERN}) ({PARTS_PATTERN})".encode())


def parse_announcements(namespaces: Mapping[str, Mapping[bytes, int]]) -> list[cache_pb2.EngineAnnouncement]:
    """Return the engine fingerprints that the most sessions have announced.

    Malformed lines are ignored. The result has at most MAX_PER_GATEWAY entries, which are taken from the
    namespaces in round-robin order.

    Args:
        namespaces: For each namespace name, the number of sessions that have announced each text.
    """
    ranked = []
    for namespace, texts in namespaces.items():
        engines: Counter[tuple[str, str]] = Counter()
        for text, sessions in texts.items():
            for line in text.splitlines()[:MAX_PER_NAMESPACE]:
                if match := _LINE.fullmatch(line):
                    engines[match[1].decode(), match[2].decode()] += sessions
        for rank, ((model, parts), count) in enumerate(engines.most_common(MAX_PER_NAMESPACE)):
            ranked.append((rank, namespace, model, parts, count))
    return [
        cache_pb2.EngineAnnouncement(namespace=namespace, model=model, parts=parts, engines=count)
        for _, namespace, model, parts, count in sorted(ranked)[:MAX_PER_GATEWAY]
    ]
