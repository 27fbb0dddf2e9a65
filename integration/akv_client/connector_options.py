"""The options common to all connectors, and the additional options of the vLLM connector.

`make docs` copies the descriptions of the options to docs/reference/options.md.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

from akv_client.client import Client, connect
from akv_client.config import ClientConfig
from akv_client.tenant_list import normalize_option

DEFAULT_CHUNK_TOKENS = 256
"""The chunk length of a model with little KV per token. Other models get shorter chunks."""
DEFAULT_CHECKPOINT_INTERVAL = 1024
"""Tokens between periodic checkpoints, before rounding up to whole chunks."""
VLLM_STAGING_BYTES = 512 << 20
"""The default of `staging_bytes` in each of vLLM's workers."""
STOP_SECONDS = 20
"""The deadline for a stopping engine's last stores. Kubernetes by default kills a pod after 30 s."""

_SECRET_BYTES = 32
_MAX_SECRET_FILE_CHARACTERS = 4096


def read_secret_file(path: str | os.PathLike[str]) -> bytes:
    """Return the namespace's secret that a file holds in hexadecimal.

    Raises:
        OSError: The file cannot be read.
        ValueError: The file holds something else. The message does not quote the file.
    """
    try:
        with open(path, encoding="utf-8-sig") as file:
            secret = bytes.fromhex(file.read(_MAX_SECRET_FILE_CHARACTERS).strip())
    except UnicodeDecodeError:
        raise ValueError(f"the secret file {path} is not UTF-8 text; save it as UTF-8") from None
    except ValueError:
        secret = b""
    if len(secret) != _SECRET_BYTES:
        raise ValueError(
            f"the secret file {path} must contain only the namespace's secret, as {2 * _SECRET_BYTES} "
            "hexadecimal digits without a name, quotes or comments"
        )
    return secret


def _check_option(name: str, value: Any, default: object) -> None:
    if name == "port":
        if type(value) is not int or not 0 < value < 65536:
            raise ValueError(f"akv option 'port' must be a number from 1 to 65535, not {value!r}")
    elif isinstance(default, bool):
        if not isinstance(value, bool):
            raise ValueError(f"akv option {name!r} must be true or false, not {value!r}")
    elif isinstance(default, (int, float)):
        if type(value) not in (int, float) or not 0 < value < math.inf:
            raise ValueError(f"akv option {name!r} must be a positive number, not {value!r}")
    elif not isinstance(value, str) or not value:
        raise ValueError(f"akv option {name!r} must be a non-empty string, not {value!r}")


@dataclass(frozen=True)
class ConnectorOptions:
    """Connector options.

    Attributes:
        socket: The gateway's Unix socket. Defaults to `$AKV_GATEWAY_SOCKET`, the socket in `$AKV_DIR`, the
            user's own `akv serve`, and then `/run/akv/gateway.sock`. `akv run` takes `--socket` instead.
        port: The gateway's TCP port on loopback, instead of its socket. Blocks are then copied, not shared.
        namespace: Engines share blocks only within a namespace.
        tenants: The customers that get their own share, figures and clears, such as `acme,globex`. A request
            belongs to a tenant if its `cache_salt` starts with that name and a colon. A value with a slash,
            such as `./tenants.txt`, is a file with one name per line, which is read again when it changes.
        secret_file: File with the namespace's secret in hex. The secret itself is not an option, because
            engines log their options.
        model_id: A name that is added to the keys, so that only engines with the same name share blocks. Use
            it for differences that akv cannot detect, such as a plugin's own environment variables.
        lookup_timeout: Seconds that a request may wait for its lookup.
        io_timeout: Seconds for which a load or store may make no progress.
        always_load: Load every hit, even if it is short or recomputing it would be faster.
        staging_bytes: The bytes of host memory through which a worker's blocks pass. vLLM takes more if the
            buffer cannot hold 16 values. SGLang needs the buffer only for blocks that the gateway cannot
            access in SGLang's own pool.
    """

    socket: str | None = None
    port: int | None = None
    namespace: str = "default"
    secret_file: str | None = None
    model_id: str | None = None
    lookup_timeout: float = 0.5
    io_timeout: float = 2.0
    always_load: bool = False
    staging_bytes: int = 256 << 20
    tenants: str | None = None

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
            if name != "tenants":
                _check_option(name, value, defaults[name])
        if "socket" in values and "port" in values:
            raise ValueError("set either the akv option 'socket' or 'port', not both")
        options = cls(**values)
        ClientConfig(namespace=options.namespace)  # The constructor validates the namespace.
        if "tenants" in values:
            return replace(options, tenants=normalize_option(values["tenants"], options.namespace))
        return options

    def connect(self, arena_bytes: int) -> Client:
        """Create a client, and wait for its first attempt to connect.

        Args:
            arena_bytes: Gateway memory for copying buffers that are not registered, as in `ClientConfig`.

        Returns:
            The client. If the gateway is absent, the client retries in the background.

        Raises:
            OSError: `secret_file` cannot be read.
            ValueError: The namespace or the secret is invalid.
        """
        secret = read_secret_file(self.secret_file) if self.secret_file else None
        tcp = {"host": "localhost", "port": self.port} if self.port else {}
        return connect(
            self.socket,
            namespace=self.namespace,
            secret=secret,
            arena_bytes=arena_bytes,
            immutable_values=True,
            **tcp,
        )


@dataclass(frozen=True)
class OffloadOptions:
    """Options that only the vLLM connector has.

    Attributes:
        chunk_tokens: The target length of a chunk, in tokens. By default, vLLM's block size is doubled until
            a chunk has 256 tokens, or 64 tokens and a value of 1.5 MiB. Shorter chunks leave less to
            recompute after a hit, but need more CPU time.
        checkpoint_interval: Tokens between the periodic checkpoints of a hybrid model, or 0 for none. A
            longer interval reduces writes, but also hits.
        offload_prompt_only: Do not store generated tokens. Set this option if later turns omit the generated
            text, as with a reasoning model's thinking.
        hash_timeout: Seconds for which the engine's start waits for the hash of a new model checkpoint. A
            script may otherwise finish its requests before they can be cached.
    """

    chunk_tokens: int | None = None
    checkpoint_interval: int = DEFAULT_CHECKPOINT_INTERVAL
    offload_prompt_only: bool = False
    hash_timeout: int = 0


def parse_options(values: Mapping[str, Any]) -> tuple[OffloadOptions, ConnectorOptions]:
    """Validate a `kv_connector_extra_config`.

    Returns:
        The options that only vLLM has, and those that all connectors share.

    Raises:
        ValueError: An option is unknown or has an invalid value.
    """
    if "cpu_bytes_to_use" in values:
        raise ValueError(
            "'cpu_bytes_to_use' is an option of vLLM's own CPU tier, and not of akv; remove it, because "
            "akv uses the host's idle memory by default"
        )
    types = {field.name: bool if field.type == "bool" else int for field in fields(OffloadOptions)}
    common_names = [field.name for field in fields(ConnectorOptions)]
    own = {name: value for name, value in values.items() if name not in common_names}
    for name, value in own.items():
        if name not in types:
            names = ", ".join([*common_names, *types])
            raise ValueError(f"unknown akv option {name!r}; the options are {names}")
        if type(value) is not types[name] or value < 0:
            expected = "true or false" if types[name] is bool else "a whole number, 0 or more"
            raise ValueError(f"akv option {name!r} must be {expected}, not {value!r}")
    common = {name: value for name, value in values.items() if name in common_names}
    return OffloadOptions(**own), ConnectorOptions.parse({"staging_bytes": VLLM_STAGING_BYTES} | common)
