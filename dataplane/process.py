"""Startup and shutdown of the native dataplane and its gRPC server."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

import grpc

from akv.v1 import cache_pb2, dataplane_pb2_grpc, plan_pb2
from controlplane.base.backoff import Deadline
from controlplane.base.logging import get_logger, log_start
from controlplane.base.output import drain_stderr
from controlplane.base.probes import serve_probes
from controlplane.base.tasks import until_first
from controlplane.base.units import format_bytes
from controlplane.base.unix_sockets import unix_target
from controlplane.gateway.config.namespace_secrets import load_namespace_secrets
from controlplane.gateway.config.program import handle_signals
from controlplane.gateway.config.reload import ConfigSource
from controlplane.gateway.config.schema import ConfigError, GatewayConfig
from controlplane.gateway.stop import DISCONNECT_SECONDS
from controlplane.gateway.throughput import link_rates, usable_cores
from controlplane.model.namespace_names import MAX_PLAN_BYTES
from controlplane.model.nvme import new_card_key
from dataplane._native import Dataplane, NamespacePolicy, capture_events, read_dhchap_secret, take_events
from dataplane.backlog import write_backlog
from dataplane.engine_history import EngineHistory
from dataplane.generations import GenerationStore
from dataplane.host import (
    REQUIRED_DESCRIPTORS,
    HostSetupError,
    claim_socket,
    host_uuid,
    raise_descriptor_limit,
    umask,
)
from dataplane.memory_tier import MemoryTierSize
from dataplane.namespaces import NamespacePublisher
from dataplane.resources import PathChecker, memory_budgets
from dataplane.servicer import DataplaneServicer
from dataplane.start_clean import erase_cards

STALL_SECONDS = 5.0
GRPC_GRACE_SECONDS = 1.0
_INSTALLED_KEY_FILE = "/etc/adp/awide-cluster/card.secret"
_HOST_NQN = "nqn.2014-08.org.nvmexpress:uuid:"

log = get_logger("dataplane")


def make_dataplane(config: GatewayConfig, tier: MemoryTierSize) -> Dataplane:
    """Create the dataplane and bind the client sockets.

    Raises:
        HostSetupError: A socket path or `state_dir` is unusable.
        ConfigError: The secrets file is invalid.
        ListenError: The port or the socket cannot be bound.
        RuntimeError: SPDK cannot start, or a system call failed.
    """
    with umask(0o022):  # Engines may run as other users, who must be able to traverse the new directories.
        claim_socket("dataplane_socket", Path(config.dataplane_socket))
        claim_socket("client_socket", Path(config.client_socket))
    host = host_uuid(Path(config.state_dir))
    secrets = load_namespace_secrets(Path(config.namespace_secrets)) if config.namespace_secrets else {}
    memory = memory_budgets(config)
    derived = {
        "thread_pool_size": config.workers(),
        "shared_memory_size": memory.shared,
        "inline_memory_size": memory.inline,
        "page_table_memory_size": memory.page_tables,
        "socket_memory_size": memory.sockets,
        "heap_memory_size": memory.heap,
        "memory_tier": tier.off_reason is None,
        "max_age": config.max_age,  # In seconds, whereas the dump has the text.
        # The cards of peers are shared, whatever the setting says.
        "shared_storage": config.shared_storage or config.dynamic_devices,
        "client_socket_mode": int(config.client_socket_mode, 8),
        "client_socket_gid": config.client_socket_gid(),
        "worker_cores": config.cores()[:-1],
        "dhchap_secret": _dhchap_secret(config, "dhchap_secret_file"),
        "dhchap_ctrl_secret": _dhchap_secret(config, "dhchap_ctrl_secret_file"),
        "host_nqn": _HOST_NQN + host,
        "host_uuid": host,
        "secrets": secrets,
    }
    dataplane = Dataplane(config.model_dump() | derived)
    policies = {
        name: NamespacePolicy(settings.encrypt, settings.max_write_rate or 0, settings.max_write_burst)
        for name, settings in config.namespaces.items()
    }
    dataplane.namespaces.configure(policies)
    return dataplane


def _dhchap_secret(config: GatewayConfig, key: str) -> str:
    path = getattr(config, key)
    if key == "dhchap_secret_file" and config.cluster_secret and path and not os.path.exists(path):
        # akv-control has not fetched the secret yet. Use a random key meanwhile, so that authentication
        # fails. Without any key, the gateway would skip authentication and could connect to an impostor.
        return new_card_key().strip()
    try:
        return "" if path is None else read_dhchap_secret(path)
    except ValueError as error:
        raise HostSetupError(f"{key}: {error}") from error


async def serve(source: ConfigSource, dataplane: Dataplane, tier: MemoryTierSize) -> None:
    """Serve until SIGTERM or SIGINT, then complete the requests in flight, write the backlog, and stop.

    Raises:
        HostSetupError: The control socket cannot be bound.
        ProbeAddressError: The `dataplane_probes` address cannot be bound.
    """
    config = source.config
    loop = asyncio.get_running_loop()
    stop = handle_signals(source)
    generations = GenerationStore(dataplane.namespaces, Path(config.state_dir))
    history = EngineHistory(dataplane.namespaces, Path(config.state_dir))
    limit = raise_descriptor_limit()
    if 0 <= limit < REQUIRED_DESCRIPTORS:
        fix = "raise `ulimit -n`, unless only a few engines connect"
        log.warning("Descriptor limit is low", limit=limit, wanted=REQUIRED_DESCRIPTORS, fix=fix)
    if config.port is not None and config.namespace_secrets is None:
        log.warning(
            "Client port is open without authentication",
            port=config.port,
            fix="remove port, or set namespace_secrets; client_socket_mode does not protect the port",
        )
    capacity = cache_pb2.GatewayCapacity(
        workers=config.workers(),
        cores=len(config.cores()) or usable_cores(),
        host_cores=os.cpu_count() or 1,
        link_bytes_per_second=sum(link_rates().values()),
    )
    with _forward_native_log(loop, config):
        # Pin Python to the last core, so that it does not compete with the workers. Each worker pins itself.
        if cores := config.cores():
            for thread in threading.enumerate():
                os.sched_setaffinity(thread.native_id or 0, {cores[-1]})
        dataplane.start()
        async with (
            serve_probes(config.dataplane_probes, partial(_stalled_worker, dataplane), stop),
            _draining(dataplane, config.drain_timeout_ms),
            _control_socket(
                source, dataplane, generations, history, PathChecker(config, cores[:-1]), capacity, tier
            ),
        ):
            log_start()
            log.info(
                "Dataplane ready",
                port=config.port,
                bind_address=config.bind_address,
                client_socket=config.client_socket,
                backend=config.storage_backend,
                workers=config.workers(),
                pinned_cores=cores,
                memory_tier=f"off: {tier.off_reason}" if tier.off_reason else format_bytes(tier.bytes),
            )
            work = [
                generations.run(),
                history.run(),
                NamespacePublisher(
                    dataplane, generations, Path(config.state_dir), shares_cards=config.shared_storage
                ).run(),
                source.watch(partial(_reload_secrets, dataplane)),
                tier.follow(dataplane.counters, dataplane.set_memory_tier_size),
            ]
            if config.start_clean:
                work.append(erase_cards(dataplane, {card.serial for card in config.storage_devices or ()}))
            await until_first(*work, stop.wait())
            log.info("Dataplane stopping")


def _stalled_worker(dataplane: Dataplane) -> str | None:
    seconds = dataplane.heartbeat()
    return f"a worker thread has been stalled for {seconds:.0f} s" if seconds > STALL_SECONDS else None


def _reload_dhchap_secret(dataplane: Dataplane, config: GatewayConfig) -> None:
    try:
        dataplane.set_dhchap_secret(_dhchap_secret(config, "dhchap_secret_file"))
    except HostSetupError as error:
        raise ConfigError("dhchap_secret_file", [str(error)]) from error


async def _reload_secrets(dataplane: Dataplane, config: GatewayConfig) -> None:
    _reload_dhchap_secret(dataplane, config)
    if config.namespace_secrets is None:
        return
    secrets = load_namespace_secrets(Path(config.namespace_secrets))
    try:
        await asyncio.to_thread(dataplane.set_secrets, secrets)
    except RuntimeError as error:
        raise ConfigError("namespace_secrets", [str(error)]) from error


@asynccontextmanager
async def _draining(dataplane: Dataplane, timeout_ms: int) -> AsyncIterator[None]:
    """Stop the dataplane on exit, giving requests in flight `timeout_ms`, and then writing the backlog."""
    try:
        yield
    finally:
        lost_before = dataplane.counters()["lost_puts"]
        deadline = Deadline(timeout_ms / 1000 + DISCONNECT_SECONDS)
        try:
            async with asyncio.timeout(deadline.remaining()):
                await asyncio.to_thread(dataplane.close_sessions, timeout_ms)
            disconnect_seconds = deadline.remaining()  # The backlog has a deadline of its own.
            await write_backlog(dataplane.counters, lost_before)
            async with asyncio.timeout(disconnect_seconds):
                clean = await asyncio.to_thread(dataplane.stop, timeout_ms)
        except TimeoutError:
            lost = dataplane.counters()["backlog_blocks"]
            log.error("Shutdown timed out", lost_blocks=lost)  # noqa: TRY400 - the traceback says nothing
            drain_stderr()
            os._exit(1)  # A normal exit would wait for the hung thread.
    log.info("Stopped", clean=clean)


def _authentication_fix(config: GatewayConfig) -> str:
    """Return the advice for a card with the fault `auth-failed`.

    The gateway does not use the installer's secret automatically, because a gateway with a secret refuses
    hardware cards that do not authenticate.
    """
    if config.dhchap_secret_file is None:
        return (
            f"add `dhchap_secret_file: {_INSTALLED_KEY_FILE}` to gateway.yaml and restart the gateway; if "
            "this host lacks that file, copy the secret there from the card's host"
        )
    fix = f"compare dhchap_secret_file ({config.dhchap_secret_file}) with the card's secret"
    if config.cluster_hostname:
        fix += ", or list a hardware card without a secret in its host's AWC_INSECURE_SKIP_VERIFY"
    return fix


@contextmanager
def _forward_native_log(loop: asyncio.AbstractEventLoop, config: GatewayConfig) -> Iterator[None]:
    native_log = get_logger("native")

    def flush() -> None:
        for level, event, fields in take_events():
            if fields.get("fault") == "auth-failed":
                fields["fix"] = _authentication_fix(config)
            getattr(native_log, level)(event, **fields)

    descriptor = capture_events()
    loop.add_reader(descriptor, flush)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
        flush()


@asynccontextmanager
async def _control_socket(
    source: ConfigSource,
    dataplane: Dataplane,
    generations: GenerationStore,
    history: EngineHistory,
    paths: PathChecker,
    capacity: cache_pb2.GatewayCapacity,
    tier: MemoryTierSize,
) -> AsyncIterator[None]:
    """Serve DataplaneService on a Unix socket that only its owner can use."""
    server = grpc.aio.server(
        options=(("grpc.so_reuseport", 0), ("grpc.max_receive_message_length", MAX_PLAN_BYTES))
    )
    config = source.config

    def before_plan(plan: plan_pb2.Plan) -> None:
        paths.check(plan)
        # akv-control sends the first plan right after it has fetched the cards' secret. Read the secret now,
        # because the cards would connect before the next configuration reload.
        with suppress(ConfigError):  # The next reload reports the error.
            _reload_dhchap_secret(dataplane, config)

    servicer = DataplaneServicer(
        dataplane,
        generations,
        history,
        config.storage_backend,
        host_uuid(Path(config.state_dir)),
        lambda: source.reload_failed,
        before_plan,
        capacity,
        memory_tier_off_reason=tier.off_reason,
    )
    dataplane_pb2_grpc.add_DataplaneServiceServicer_to_server(servicer, server)
    path = config.dataplane_socket
    try:
        with umask(0o177):
            server.add_insecure_port(unix_target(path))
    except RuntimeError as error:
        raise HostSetupError(f"dataplane_socket: cannot listen on {path!r}: {error}") from error
    await server.start()
    try:
        yield
    finally:
        await server.stop(GRPC_GRACE_SECONDS)
        # Remove the path now, because a successor may bind it while the backlog is written.
        Path(path).unlink(missing_ok=True)  # noqa: ASYNC240 - nothing else runs
        await servicer.close()
