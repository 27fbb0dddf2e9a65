"""Schema of `gateway.yaml`, which both `akv-control` and `akv-dataplane` read.

Checks that depend on the machine are in `gateway_checks`.
"""

from __future__ import annotations

import grp
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, Field, PlainSerializer
from pydantic_settings import SettingsConfigDict

from controlplane.base.addresses import (
    AddressError,
    canonical_address,
    canonical_port,
    parse_host_port,
)
from controlplane.base.cgroups import memory_limit
from controlplane.base.config.errors import ConfigError
from controlplane.base.config.fields import AbsolutePath, Address, AddressOrName, Port, socket_path
from controlplane.base.config.settings import Section
from controlplane.base.logging import LogFormat, LogLevel
from controlplane.base.units import parse_bytes
from controlplane.gateway.throughput import MAX_DEFAULT_WORKERS, workers_for_links, workers_for_memory
from controlplane.model.max_age import format_max_age, parse_max_age
from controlplane.model.namespace_names import check_own_name
from controlplane.model.namespaces import MAX_VALUE_SIZE
from controlplane.model.nvme import MAX_CARD_LIMIT, Nqn, Serial, is_uuid
from controlplane.security.cluster_client import ClusterClientSettings

__all__ = ["ConfigError", "GatewayConfig", "StorageDevice", "load_gateway_config"]

MAX_CPU = 4095
MAX_WORKERS = 64  # `kMaxWorkers` of the native code
# With SPDK, `auto` chooses fewer workers, because each worker polls and pins memory for its queues.
_MAX_AUTO_SPDK_WORKERS = 4
MIN_MEMORY_TIER_SIZE = 2**20
MAX_MEMORY_TIER_SIZE = 2**48
CERTIFICATE_DIRECTORY = "/etc/akv/gateway"
_CPU_RANGE = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?", re.ASCII)


def _service_id(value: object) -> object:
    """Convert a port, given as a number or a string, to its canonical decimal string."""
    text = str(value) if isinstance(value, int) and not isinstance(value, bool) else value
    if not isinstance(text, str):
        return text
    try:
        return canonical_port(text)
    except AddressError:
        raise ValueError("is not a port; write a number from 1 to 65535") from None


def _flag(value: object) -> object:
    return int(value) if isinstance(value, bool) else value


def _octal_mode(value: object) -> str:
    # Accept only a string, which is how `strict_yaml` loads `0660`. An integer is ambiguous: the user could
    # have meant 440 as decimal or octal.
    if not isinstance(value, str) or not re.fullmatch(r"0o?[0-7]{3}", value):
        raise ValueError("is not a file mode; write it in octal with a leading zero, such as 0660")
    return value


def _group(value: object) -> object:
    if isinstance(value, str) and value.isascii() and value.isdigit():
        value = int(value)
    is_gid = type(value) is int and 0 <= value < 2**32 - 1
    if not (is_gid or (isinstance(value, str) and value and value.isprintable())):
        raise ValueError("is not a group; write a group name or a numeric gid")
    return value


def _worker_count(value: object) -> object:
    if isinstance(value, str) and value.isascii() and value.isdigit():
        value = int(value)
    if value != "auto" and not (type(value) is int and 1 <= value <= MAX_WORKERS):
        raise ValueError(f"is not a number of workers; write auto, or 1 to {MAX_WORKERS}")
    return value


def _memory_tier_size(value: object) -> object:
    if value is False or value == "off":  # YAML reads an unquoted `off` as false.
        return 0
    if isinstance(value, str) and value.isascii() and value.isdigit():
        value = int(value)
    is_size = type(value) is int and (value == 0 or MIN_MEMORY_TIER_SIZE <= value <= MAX_MEMORY_TIER_SIZE)
    if value != "auto" and not is_size:
        example = (parse_bytes(value) if isinstance(value, str) else None) or 64 * 2**30
        raise ValueError(
            f"is not a size from 1 MiB to 256 TiB; write auto, off, or bytes without a unit, {example}"
        )
    return value


def _cores(text: str) -> str:
    if text != "auto":
        parse_cpu_list(text)
    return text


def _listen(text: str) -> str:
    try:
        address = parse_host_port(text)
        canonical_address(address.host)
    except ValueError as error:
        raise ValueError(f"can't be used: {error}; write ADDRESS:PORT") from None
    if address.port == 0:
        raise ValueError("has port 0; write a port from 1 to 65535")
    return text


def _secret_name(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9-]{1,63}/[a-z0-9][a-z0-9.-]{0,252}", text):
        raise ValueError("is not the name of a Secret; write NAMESPACE/NAME")
    return text


def _cluster_uuid(text: str) -> str:
    if not is_uuid(text):
        raise ValueError("is not a cluster's uuid; copy it from `clustercli --output json get_cluster`")
    return text.lower()


_Socket = Annotated[str, AfterValidator(socket_path)]
_Polls = Annotated[int, Field(ge=1, le=1000)]


class StorageDevice(Section):
    """An entry of `storage_devices`."""

    serial: Serial = Field(description="Serial number of the NVMe-oF subsystem, as `nvme list` shows it.")
    nqn: Nqn = Field(description="NVMe qualified name of the subsystem.")
    transport: Literal["tcp", "rdma"] = Field(
        default="tcp", description="NVMe-oF transport. A card's RDMA paths are preferred."
    )
    traddr: AddressOrName = Field(
        description="IP address or host name of the card. A name is resolved again at every reconnect."
    )
    trsvcid: Annotated[str, BeforeValidator(_service_id)] = Field(
        default="4420", description="Port of the card's NVMe-oF listener."
    )
    insecure_skip_verify: bool = Field(
        default=False,
        description="Use this address even if the card cannot prove its identity. Any target that answers "
        "at the address then receives blocks.",
    )


class NamespaceSettings(Section):
    """An entry of `namespaces`."""

    encrypt: bool = Field(
        default=False,
        description="Encrypt and authenticate values with the namespace's secret. Must be equal on all "
        "gateways that share the namespace.",
    )
    max_write_rate: int | None = Field(
        default=None,
        ge=1024,
        le=2**48,
        description="Limit on the mean rate, in bytes per second, at which this gateway stores blocks for "
        "the namespace. Excess blocks are dropped.",
    )
    max_write_burst: int = Field(
        default=64 * 2**30,
        ge=1024,
        le=2**48,
        description="Bytes that the namespace may store in a burst above `max_write_rate`. The allowance "
        "refills at that rate. Must be at least the KV cache size of the namespace's longest prompt.",
    )


class GatewayConfig(ClusterClientSettings):
    """Gateway settings. Keys that end in `_ms` are milliseconds, and keys that end in `_size` are bytes."""

    # The prefixes AKV_ and AKV_GATEWAY_ would collide with Kubernetes, which sets AKV_PORT or
    # AKV_GATEWAY_PORT in pods if a Service is named akv or akv-gateway.
    model_config = SettingsConfigDict(env_prefix="AKV_CONFIG_")

    cluster_ca: AbsolutePath = Field(
        default=f"{CERTIFICATE_DIRECTORY}/ca.pem", description="CA certificate of the cluster."
    )
    cluster_cert: AbsolutePath = Field(
        default=f"{CERTIFICATE_DIRECTORY}/cert.pem",
        description="Certificate from `clustercli pki issue`. Replacing it needs no restart.",
    )
    cluster_key: AbsolutePath = Field(
        default=f"{CERTIFICATE_DIRECTORY}/key.pem",
        description="Private key of `cluster_cert`, with mode 0640 or stricter.",
    )
    cluster_secret: Annotated[str, AfterValidator(_secret_name)] | None = Field(
        default=None,
        description="`NAMESPACE/NAME` of the Kubernetes Secret in which storage pods publish credentials. "
        "`akv-control` copies the credentials to `cluster_ca`, `cluster_cert`, `cluster_key` and "
        "`dhchap_secret_file`. If the cluster is re-created, the gateway switches to the new cluster "
        "automatically.",
    )
    storage_backend: Literal["kv-nvme", "kv-spdk"] = Field(
        default="kv-nvme",
        description="`kv-nvme` is the built-in NVMe-oF initiator. `kv-spdk` uses SPDK's initiator and "
        "needs a build with SPDK.",
    )
    storage_devices: list[StorageDevice] | None = Field(
        default=None,
        description="Fixed list of up to 64 cards, used instead of `cluster_hostname`. List a card once "
        "for each of its paths. Gateways that share a cache need the same list.",
    )
    own_cards: list[str] = Field(
        default=[],
        description="Serials of the cards on this gateway's server, which `placement` prefers. `akv serve` "
        "sets the list.",
    )
    placement: Literal["local", "spread"] = Field(
        default="local",
        description="`local` stores on `own_cards`, and keeps a copy there of every value that is read from "
        "another card. `spread` ignores `own_cards` and stores each dialog once, on any card. It writes "
        "less and hits more often on scarce drives, but most reads cross the network.",
    )
    dynamic_devices: bool = Field(
        default=False,
        description="True if cards may join while the gateway runs, as under `akv serve --peers`. The "
        "list may then be empty, and the dataplane plans its memory for 64 cards.",
    )
    cluster_etcd_timeout_ms: int = Field(
        default=500, ge=20, le=60_000, description="Deadline of one call to etcd or a cluster host."
    )
    cluster_poll_ms: int = Field(
        default=1000, ge=50, le=60_000, description="Interval between polls of etcd."
    )
    cluster_sick_polls: _Polls = Field(
        default=3,
        description="Number of consecutive polls that must show a card as sick before the gateway stops "
        "using the card.",
    )
    cluster_absent_polls: _Polls = Field(
        default=3,
        description="Number of consecutive successful polls from which a card must be missing before the "
        "gateway disconnects the card.",
    )
    accept_cluster_uuid: Annotated[str, AfterValidator(_cluster_uuid)] | None = Field(
        default=None,
        description="Move the gateway to the cluster with this UUID. Remove the setting afterwards.",
    )
    shared_storage: bool = Field(
        default=True,
        description="True if other gateways use the same cards. The memory tier then serves only clients "
        "whose values never change, such as the connectors. `akv serve` sets false if it has no peers and no "
        "cluster.",
    )
    start_clean: Annotated[int, Field(ge=0, le=1), BeforeValidator(_flag)] = Field(
        default=0,
        description="1 deletes every key on the cards each time `akv-dataplane` starts. Needs "
        "`storage_devices` and `shared_storage: false`.",
    )
    num_dbs: int = Field(
        default=128,
        ge=1,
        le=2**32 - 1,
        description="Number of partitions of a card's key space. Must be equal on all gateways.",
    )
    io_timeout_ms: int = Field(
        default=5000, ge=10, le=600_000, description="Deadline of one NVMe I/O command."
    )
    io_timeout_strikes: int = Field(
        default=3,
        ge=1,
        le=1000,
        description="Number of consecutive command timeouts after which the gateway stops using a card.",
    )
    lookup_timeout_ms: int = Field(
        default=100,
        ge=1,
        le=600_000,
        description="Once one card has answered a lookup, the time to wait for another card that has "
        "stopped responding.",
    )
    max_value_size: int = Field(
        default=256 * 2**20,
        ge=4096,
        le=MAX_VALUE_SIZE,
        description="Largest value a client may store, in bytes. At most 1 GiB.",
    )
    nvme_tcp_digests: Literal["none", "prefer", "require"] = Field(
        default="none",
        description="NVMe/TCP header and data digests (CRC-32C). `prefer` uses them if the card agrees. "
        "Stored values are checksummed regardless.",
    )
    dhchap_secret_file: AbsolutePath | None = Field(
        default=None,
        description="File with the DH-HMAC-CHAP secret (`DHHC-1:...`) with which this gateway and the "
        "cards authenticate each other, and from which they derive the key for TLS. Reloaded when the file "
        "changes.",
    )
    dhchap_ctrl_secret_file: AbsolutePath | None = Field(
        default=None,
        description="File with the DH-HMAC-CHAP controller secret, for hardware cards that authenticate "
        "themselves with a separate secret.",
    )
    allow_plain_tcp: bool = Field(
        default=False,
        description="Connect to cards without TLS, unless a card requires it. Anyone on the network path can "
        "then read and forge blocks. For a trusted network, a hardware card without TLS, or a rolling "
        "upgrade.",
    )
    port: Port | None = Field(
        default=None,
        description="TCP port for clients, usually 5557. If unset, clients can use only `client_socket`. "
        "Without `namespace_secrets`, every local process can read and replace blocks through this port.",
    )
    bind_address: Address = Field(
        default="127.0.0.1",
        description="Listen address for `port`. A non-loopback address requires `namespace_secrets`.",
    )
    shared_memory_size: int = Field(
        default=8 * 2**30,
        ge=2**20,
        le=2**48,
        description="Limit in bytes on the shared memory (arenas) of all client sessions. The default fits "
        "32 sessions of 256 MiB. The dataplane lowers the limit if necessary to stay within its cgroup's "
        "memory limit.",
    )
    memory_limit: int | None = Field(
        default=None,
        ge=2**20,
        le=2**48,
        description="Memory budget of the dataplane in bytes, which applies if it is below the cgroup's "
        "memory limit. Set a budget when other processes share the dataplane's cgroup. The memory "
        "tier is outside this budget.",
    )
    memory_tier_size: Annotated[int | Literal["auto"], BeforeValidator(_memory_tier_size)] = Field(
        default="auto",
        description="Bytes of host memory for recent blocks, in front of the cards, or `off` (0). `auto` "
        "follows three quarters of the memory that the host and the cgroup have available beside other "
        "tiers, and is off where that could harm an engine. A size is capped by the available memory, if the "
        "kernel can take the tier's pages back. The tier is outside `memory_limit`, and outside the shares "
        "into which `akv serve` divides its cgroup's limit.",
    )
    max_age: Annotated[int, BeforeValidator(parse_max_age), PlainSerializer(format_max_age)] = Field(
        default="off",
        validate_default=True,
        description="Time after which blocks leave the memory tier, such as `24h`, `90m` or `7d`, or `off`. "
        "The gateway then uses only cards that enforce this limit or a shorter one. `akv serve` also gives "
        "the limit to its cards, and remembers it until it is `off`.",
    )
    hugepages_size: int = Field(
        default=0,
        ge=0,
        le=2**48,
        description="Bytes of 2 MiB hugepages for the shared memory of client sessions. Hugepages count "
        "against `shared_memory_size`. When the hugepages are exhausted, new sessions use ordinary pages.",
    )
    thread_pool_size: Annotated[int | Literal["auto"], BeforeValidator(_worker_count)] = Field(
        default=1,
        description="Number of dataplane worker threads, from 1 to 64. `auto` chooses enough workers for "
        "the host's network links, using at most half of the host's cores. If `core_list` lists cores, "
        "`auto` derives the number from that list instead.",
    )
    core_list: Annotated[str, AfterValidator(_cores)] | None = Field(
        default=None,
        description="Cores to pin the dataplane to, such as `100-104`. List `thread_pool_size` + 1 cores: "
        "one per worker, and the last for Python. `auto` uses the process's cpuset if the cpuset has "
        "exactly that many cores, and otherwise does not pin. If unset, threads are not pinned.",
    )
    busy_poll: bool = Field(
        default=False,
        description="Keep polling briefly after every event. Use it when workers have dedicated cores.",
    )
    status_file: AbsolutePath = Field(
        default="/run/akv/status.prom", description="Status file in Prometheus text format."
    )
    dataplane_socket: _Socket = Field(
        default="/run/akv/dataplane.sock",
        description="Unix socket between `akv-control` and `akv-dataplane`.",
    )
    client_socket: _Socket = Field(
        default="/run/akv/engines/gateway.sock",
        description="Unix socket for local clients. Engine containers mount the socket's directory, so no "
        "other setting may specify a path in that directory. For a socket at `DIR/engines/gateway.sock`, "
        "the gateway also creates the link `DIR/gateway.sock`.",
    )
    client_socket_mode: Annotated[str, BeforeValidator(_octal_mode)] = Field(
        default="0660",
        description="Permissions of `client_socket`, in octal with a leading zero.",
    )
    client_socket_group: Annotated[str | int, BeforeValidator(_group)] | None = Field(
        default=None,
        description="Group that owns `client_socket`, as a name or gid. Defaults to the dataplane's group.",
    )
    state_dir: AbsolutePath = Field(
        default="/run/akv",
        description="Directory for the last plan, the pinned cluster UUID and the NVMe host identifier.",
    )
    namespaces: dict[Annotated[str, AfterValidator(check_own_name)], NamespaceSettings] = Field(
        default={}, description="Encryption and write rate limits, by namespace."
    )
    namespace_secrets: AbsolutePath | None = Field(
        default=None,
        description="YAML file with mode 0640 or stricter that maps each namespace to 64 quoted hex digits "
        "(`openssl rand -hex 32`). Reloaded when the file changes.",
    )
    metrics: Annotated[str, AfterValidator(_listen)] | None = Field(
        default=None,
        description="`ADDRESS:PORT` at which `akv-control` or `akv serve` serves `/metrics`, `/livez` and "
        "`/readyz`.",
    )
    dataplane_probes: Annotated[str, AfterValidator(_listen)] | None = Field(
        default=None, description="`ADDRESS:PORT` at which `akv-dataplane` serves `/livez` and `/readyz`."
    )
    drain_timeout_ms: int = Field(
        default=5000,
        ge=0,
        le=600_000,
        description="Time to wait after SIGTERM for requests in flight to complete.",
    )
    log_level: LogLevel = Field(
        default="info",
        description="Least severe level to log. `debug` also disables the rate limit on repeated lines.",
    )
    log_format: LogFormat = Field(default="json", description="Log lines as JSON objects or as logfmt.")

    def problems(self) -> Iterator[str]:
        yield from (*_source_problems(self), *_size_problems(self), *_path_problems(self))

    def encrypted_namespaces(self) -> set[str]:
        return {name for name, settings in self.namespaces.items() if settings.encrypt}

    def client_socket_gid(self) -> int | None:
        """Resolve `client_socket_group` to a gid, or None if it is unset.

        Raises:
            KeyError: No group has that name.
        """
        group = self.client_socket_group
        return grp.getgrnam(group).gr_gid if isinstance(group, str) else group

    def workers(self) -> int:
        """Return `thread_pool_size`, with `auto` resolved for this process."""
        if self.thread_pool_size != "auto":
            return self.thread_pool_size
        most = _MAX_AUTO_SPDK_WORKERS if self.storage_backend == "kv-spdk" else MAX_DEFAULT_WORKERS
        if self.core_list is not None and self.core_list != "auto":
            return max(min(len(parse_cpu_list(self.core_list)) - 1, most), 1)
        if limit := self.memory_limit or memory_limit():
            most = min(most, workers_for_memory(limit))
        return min(workers_for_links(), most)

    def cores(self) -> tuple[int, ...]:
        """Return the CPUs of `core_list`: one per worker, then one for Python. Empty if pinning is off."""
        if self.core_list == "auto":
            # Pin only if the cpuset has exactly the required size. Any other cpuset is probably the node's
            # shared pool, in which every pod would pick the same cores.
            cpuset = tuple(sorted(os.sched_getaffinity(0)))
            return cpuset if len(cpuset) == self.workers() + 1 else ()
        return parse_cpu_list(self.core_list) if self.core_list is not None else ()


def load_gateway_config(path: Path) -> GatewayConfig:
    """Load `gateway.yaml` with this process's `AKV_CONFIG_*` variables.

    Raises:
        ConfigError: The file is unreadable, or a key or value is invalid.
    """
    return GatewayConfig.load_yaml(path, os.environ)


def _source_problems(config: GatewayConfig) -> list[str]:
    """Require either a cluster or a fixed list of distinct cards."""
    if config.storage_devices == [] and not config.dynamic_devices:
        return ["storage_devices: [] has 0 entries; write at least 1"]
    if config.cluster_hostname and config.storage_devices is not None:
        return [
            f"storage_devices: {len(config.storage_devices)} devices conflict with cluster_hostname "
            f"{config.cluster_hostname!r}; remove one of the two"
        ]
    if not config.cluster_hostname and config.storage_devices is None:
        return [
            "cluster_hostname: is missing; name the cluster hosts, or list the cards under storage_devices"
        ]
    return _device_problems(config.storage_devices or [])


def _device_problems(devices: list[StorageDevice]) -> list[str]:
    serials = sorted({device.serial for device in devices})
    if len(serials) > MAX_CARD_LIMIT:
        return [f"storage_devices: has {len(serials)} cards; write at most {MAX_CARD_LIMIT}"]
    problems = []
    for serial in serials:
        entries = [device for device in devices if device.serial == serial]
        paths = {(entry.transport, entry.traddr, entry.trsvcid) for entry in entries}
        if len(paths) < len(entries) or len({entry.nqn for entry in entries}) > 1:
            problems.append(
                f"storage_devices: serial {serial!r} is repeated; list each card once per path, with one nqn"
            )
    return problems


def _size_problems(config: GatewayConfig) -> list[str]:
    problems = []
    cores = config.cores()
    needed = config.workers() + 1
    if cores and len(cores) != needed:
        problems.append(
            f"core_list: {config.core_list!r} has {len(cores)} cores, but thread_pool_size "
            f"{config.thread_pool_size} needs {needed} (one per worker, plus one); change one of them"
        )
    if config.start_clean and config.shared_storage:
        problems.append(
            "start_clean: 1 with shared_storage: true would clean a shared cache; set start_clean: 0"
        )
    elif config.start_clean and config.cluster_hostname:
        problems.append("start_clean: 1 would erase every card of the cluster; set start_clean: 0")
    elif config.start_clean and config.dynamic_devices:
        problems.append("start_clean: 1 would erase the cards of other servers; set start_clean: 0")
    return problems


def _path_problems(config: GatewayConfig) -> list[str]:
    problems = []
    seen: dict[str, str] = {}
    for key in ("state_dir", "status_file", "dataplane_socket", "client_socket"):
        path = os.path.normpath(getattr(config, key))
        if path in seen:
            problems.append(
                f"{key}: {getattr(config, key)!r} is also used as {seen[path]}; choose another path"
            )
        seen[path] = key
    if config.dhchap_ctrl_secret_file and not config.dhchap_secret_file:
        problems.append("dhchap_ctrl_secret_file: needs a host secret too; set dhchap_secret_file")
    if not config.namespace_secrets:
        problems += [
            f"namespaces: {name!r} has encrypt: true, which needs a secret; set namespace_secrets"
            for name in sorted(config.encrypted_namespaces())
        ]
    if "," in Path(config.dataplane_socket).name:  # gRPC would take the name for a list of addresses.
        problems.append(f"dataplane_socket: {config.dataplane_socket!r} has a comma; choose another path")
    if config.metrics is not None and config.metrics == config.dataplane_probes:
        problems.append(f"dataplane_probes: {config.metrics!r} is also used as metrics; choose another port")
    if config.cluster_secret and config.cluster_credentials() is None:
        problems.append("cluster_secret: needs cluster_hostname and cluster_security: mtls; set them")
    if config.accept_cluster_uuid and not config.cluster_hostname:
        problems.append(
            f"accept_cluster_uuid: {config.accept_cluster_uuid!r} without cluster_hostname; remove it"
        )
    return problems


def parse_cpu_list(text: str) -> tuple[int, ...]:
    """Parse a list such as `0,2,4-6` into CPU numbers, keeping their order.

    Raises:
        ValueError: The list is malformed or repeats a CPU.
    """
    cpus: list[int] = []
    for part in text.split(","):
        match = _CPU_RANGE.fullmatch(part.strip())
        if match is None:
            raise ValueError(f'has the invalid entry {part.strip()!r}; write cores as "4-7" or "0,2,5-6"')
        first = int(match[1])
        last = int(match[2] or match[1])
        if last < first:
            raise ValueError(f"has the range {part.strip()} backwards; write {last}-{first}")
        if last > MAX_CPU:
            raise ValueError(f"has core {last}; a core number is at most {MAX_CPU}")
        cpus += range(first, last + 1)
    duplicates = sorted({cpu for cpu in cpus if cpus.count(cpu) > 1})
    if duplicates:
        raise ValueError(f"has core {duplicates[0]} twice; name each core once")
    return tuple(cpus)
