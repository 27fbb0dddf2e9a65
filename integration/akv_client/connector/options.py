"""Options that every connector accepts."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from akv_client.client import Client, connect


@dataclass(frozen=True)
class ConnectorOptions:
    """Connector options.

    Attributes:
        socket: The gateway's Unix socket. Defaults to `$AKV_GATEWAY_SOCKET`, then `/run/akv/gateway.sock`.
        namespace: Engines share blocks only within a namespace.
        secret_file: File with the namespace's secret in hex. A file, because engines log their options.
        model_id: Identifies the weights in keys, in place of their Hub commit or content hash.
        lookup_timeout: Seconds that a request may wait for its lookup.
        io_timeout: Seconds for one batch of reads or writes.
        transfer_timeout: Seconds for a whole load or store, including its time in the queue.
        staging_bytes: Shared memory per worker for blocks on their way to or from the device.
        clear_on_reset: Clear the namespace when the engine resets its external cache.
    """

    socket: str | None = None
    namespace: str = "default"
    secret_file: str | None = None
    model_id: str | None = None
    lookup_timeout: float = 0.5
    io_timeout: float = 2.0
    transfer_timeout: float = 10.0
    staging_bytes: int = 256 << 20
    clear_on_reset: bool = True

    @classmethod
    def parse(cls, values: Mapping[str, Any]) -> ConnectorOptions:
        """Validate the options given in an engine's configuration.

        Raises:
            ValueError: An option is unknown or has an invalid value.
        """
        defaults = {field.name: field.default for field in fields(cls)}
        for name, value in values.items():
            if name not in defaults:
                raise ValueError(f"unknown akv option {name!r}; the options are {', '.join(defaults)}")
            if isinstance(defaults[name], bool):
                if type(value) is not bool:
                    raise ValueError(f"akv option {name!r} must be true or false, not {value!r}")
            elif isinstance(defaults[name], (int, float)):
                if type(value) not in (int, float) or not 0 < value < math.inf:
                    raise ValueError(f"akv option {name!r} must be a positive number, not {value!r}")
            elif not isinstance(value, str) or not value:
                raise ValueError(f"akv option {name!r} must be a non-empty string, not {value!r}")
        return cls(**values)

    def connect(self, arena_bytes: int) -> Client:
        """Create a client. If the gateway is absent, the client connects in the background."""
        secret = bytes.fromhex(Path(self.secret_file).read_text()) if self.secret_file else None
        return connect(self.socket, namespace=self.namespace, secret=secret, arena_bytes=arena_bytes)
