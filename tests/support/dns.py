"""A scripted name server for in-process tests."""

from __future__ import annotations

import socket
import threading


class FakeDns:
    """Stands in for `socket.getaddrinfo`. Lookups block while `answering` is clear."""

    def __init__(self) -> None:
        self.records: dict[str, list[str]] = {}
        self.queries: list[str] = []
        self.answering = threading.Event()
        self.answering.set()

    def getaddrinfo(self, name: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        self.queries.append(name)
        self.answering.wait()
        if not (addresses := self.records.get(name)):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in addresses]
