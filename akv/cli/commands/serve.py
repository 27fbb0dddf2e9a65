"""`akv serve`: its options, and the steps before the server starts."""

from __future__ import annotations

import asyncio
import grp
import ipaddress
import os
import pwd
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from akv.cli.commands.errors import EXIT_INTERRUPTED, exit_on_error
from akv.cli.commands.options import (
    MAX_SIZE,
    discard_blocks_option,
    file_option,
    max_age_option,
    memory_tier_option,
    parse_decimal,
    parse_path,
    size_option,
)
from akv.cli.commands.serve_output import announce, print_cards, print_unused_files, require_a_card
from controlplane.base.addresses import AddressError, canonical_address, canonical_host
from controlplane.base.config.errors import ConfigError
from controlplane.base.files import try_lock
from controlplane.base.grpc_loop import run_grpc_loop
from controlplane.base.logging import get_logger, log_start
from controlplane.base.memory_keeper import keepers_of
from controlplane.base.programs import ProgramNotFoundError
from controlplane.base.trusted_paths import require_trusted
from controlplane.base.user_namespace import is_mapped
from controlplane.gateway.control import CardSource, ControlLoop
from controlplane.gateway.server_paths import (
    DIRECTORY_VARIABLE,
    SYSTEM_PATHS,
    ServerPaths,
    default_paths,
    length_problem,
)
from controlplane.model.max_age import MAX_AGE_VARIABLE, parse_max_age
from controlplane.model.nvme import (
    DEFAULT_DRIVES_PER_CARD,
    DEFAULT_DWPD,
    MAX_DRIVES_PER_CARD,
    MAX_DWPD,
    MIN_DWPD,
)
from controlplane.server import service
from controlplane.server.account import (
    become,
    prepare_directories,
    prepare_socket_directories,
    prepare_state,
    state_errors,
)
from controlplane.server.automatic.client import is_automatic, lock_directory, mark_stopping
from controlplane.server.card import DEFAULT_DRIVE_WAIT
from controlplane.server.components import CardAddress, ServerOptions
from controlplane.server.confirmation import UnconfirmedChangeError
from controlplane.server.drives.access import DriveAccess, LocalDrives
from controlplane.server.drives.files import TRUST_VARIABLE
from controlplane.server.drives.formatting import format_devices
from controlplane.server.drives.listing import (
    MIN_CAPACITY,
    refuse_typos,
    unavailable_drives,
)
from controlplane.server.drives.opener import start_opener
from controlplane.server.drives.plan import CardSpec
from controlplane.server.drives.saved import DRIVES_FILE, load_drives, saved_cards
from controlplane.server.drives.unused import MarkDrives, UnusedDrives
from controlplane.server.errors import OpenerLostError, ServerError
from controlplane.server.host_directory import adopt_idle_directory, heartbeat, refuse_other_host
from controlplane.server.log import capture_output, configure_log
from controlplane.server.modes import ClusterMember, choose_mode
from controlplane.server.peers.discovery import PeerSettings
from controlplane.server.peers.secret import CREATE_ADVICE, PeerSecret
from controlplane.server.settings import SYSTEM_CONFIG, ClusterHost, SettingsSource, names_cards
from controlplane.server.signals import exit_on_stop
from controlplane.server.start_plan import DriveRequest, StartPlan, StartPlanner
from controlplane.server.unattended import is_unattended
from controlplane.server.validation import Baseline, require_runnable

log = get_logger("server")


def _parse_dwpd(text: str | float) -> float:
    rating = parse_decimal(text)
    if not MIN_DWPD <= rating <= MAX_DWPD:
        raise typer.BadParameter(f"expected a number from {MIN_DWPD} to {MAX_DWPD}, got {text!r}")
    return rating


def _parse_address(text: str) -> str:
    try:
        return canonical_address(text)
    except AddressError as error:
        raise typer.BadParameter(str(error)) from None


def _parse_card_address(text: str) -> CardAddress:
    host = _parse_address(text.removeprefix("rdma://"))
    if ipaddress.ip_address(host).is_unspecified:
        raise typer.BadParameter(f"gateways cannot connect to {host}; name the address of one interface")
    return CardAddress("rdma" if text.startswith("rdma://") else "tcp", host)


@exit_on_error(ServerError, UnconfirmedChangeError, OpenerLostError, ProgramNotFoundError, ConfigError)
def serve(  # noqa: PLR0913
    named_drives: Annotated[
        list[Path] | None,
        typer.Argument(
            parser=parse_path,
            metavar="DRIVE",
            help="Blank block device, file or directory. Default: the drives of the last run, or a file "
            "in DIR.",
        ),
    ] = None,
    *,
    capacity: Annotated[
        int | None,
        size_option(
            MIN_CAPACITY,
            MAX_SIZE,
            "Space to use of each drive, such as 500G or 1.5T. "
            "Default: all of a device, half of a directory's free space (up to 64G without fallocate), or a "
            "quarter of the free space in DIR, up to 64G. A default leaves 20 % of a file system free.",
        ),
    ] = None,
    discard_blocks: Annotated[str | None, discard_blocks_option()] = None,
    memory_tier: Annotated[str | None, memory_tier_option("AKV_CONFIG_MEMORY_TIER_SIZE")] = None,
    max_age: Annotated[str | None, max_age_option()] = None,
    trust_volume: Annotated[
        bool,
        typer.Option(
            "--trust-volume",
            envvar=TRUST_VARIABLE,
            help="Use files on a volume that ignores chmod or fixes their owner. Everyone who can reach the "
            "volume can then read and replace the blocks.",
        ),
    ] = False,
    peer_names: Annotated[
        list[str] | None,
        typer.Option(
            "--peers",
            metavar="NAME,...",
            help="Share the drives with the servers at all addresses of these names, which may include this "
            "server. Opens TCP port 4419, and one port per card from 4420 up.",
        ),
    ] = None,
    secret: Annotated[
        Path | None,
        typer.Option(
            parser=parse_path,
            metavar="FILE",
            help="For --peers: a private file with at least 32 random characters, equal on all servers.",
        ),
    ] = None,
    allow_plain_tcp: Annotated[
        bool,
        typer.Option(
            "--allow-plain-tcp",
            envvar="AKV_CONFIG_ALLOW_PLAIN_TCP",
            help="Exchange blocks with other hosts without TLS, unless they require it. For a trusted "
            "network, a hardware card without TLS, or a rolling upgrade.",
        ),
    ] = False,
    no_drives: Annotated[
        bool, typer.Option("--no-drives", help="Use only the cards of --peers, or those of --config.")
    ] = False,
    drives_per_card: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=MAX_DRIVES_PER_CARD,
            metavar="N",
            help=f"Maximum drives per card. Default: as in the last run, or {DEFAULT_DRIVES_PER_CARD}.",
        ),
    ] = None,
    drive_wait: Annotated[
        int,
        typer.Option(
            min=1,
            max=3600,
            metavar="SECONDS",
            help="Time after which a card drops a missing, failed or stalled drive, and starts empty.",
        ),
    ] = DEFAULT_DRIVE_WAIT,
    card_addresses: Annotated[
        list[CardAddress] | None,
        typer.Option(
            "--card-address",
            parser=_parse_card_address,
            metavar="[rdma://]IP",
            help="Serve the cards at this address, from port 4420 up; repeatable. Default: free ports on "
            "loopback, or with --peers all addresses.",
        ),
    ] = None,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            envvar=DIRECTORY_VARIABLE,
            parser=parse_path,
            metavar="DIR",
            help="Directory for sockets and state. Default: ~/.cache/akv/server-HOST, or for root "
            "/run/akv and /var/lib/akv.",
        ),
    ] = None,
    group: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Group that may use the cache. Default: the group of --user, or yours (even under sudo).",
        ),
    ] = None,
    user_name: Annotated[
        str | None,
        typer.Option(
            "--user",
            metavar="NAME",
            help="Run everything as this user, and use root only to open the drives.",
        ),
    ] = None,
    dwpd: Annotated[
        float,
        typer.Option(
            parser=_parse_dwpd,
            metavar="N",
            help="Drive writes per day that the whole drives are rated for; more raise an alarm.",
        ),
    ] = DEFAULT_DWPD,
    metrics: Annotated[
        str | None,
        typer.Option(
            envvar="AKV_CONFIG_METRICS",
            metavar="IP:PORT",
            help="Address of /metrics, /livez and /readyz, such as 0.0.0.0:9557 for other machines. Default: "
            "127.0.0.1:9557, with --dir another loopback address, and a free port if 9557 is taken.",
        ),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            min=1, max=64, metavar="N", help="The gateway's threads. Default: half of the cores, up to 32."
        ),
    ] = None,
    namespace_secrets: Annotated[
        Path | None,
        file_option(
            "Admit only these namespaces, each with its secret. The group can then no longer run `akv stats`."
        ),
    ] = None,
    config: Annotated[
        Path | None,
        file_option(
            "A gateway.yaml, which the options override. With cluster_hostname or storage_devices, the "
            f"gateway uses those cards. Default for root without --dir: {SYSTEM_CONFIG}."
        ),
    ] = None,
    force: Annotated[
        bool,
        typer.Option("--force", help="Format the named block devices, destroying their data, then exit."),
    ] = False,
    validate_config: Annotated[
        bool,
        typer.Option("--validate-config", help="Check that the gateway can run on this host, then exit."),
    ] = False,
    prepare: Annotated[
        bool,
        typer.Option(
            "--prepare", hidden=True, help="For the installer: label and remember the drives, then exit."
        ),
    ] = False,
    automatic: Annotated[
        bool,
        typer.Option(
            "--automatic", hidden=True, help="For `akv run`, whose supervisor holds the lock of DIR."
        ),
    ] = False,
    unattended: Annotated[
        bool, typer.Option("--unattended", hidden=True, help="For an `akv run` that a service has started.")
    ] = False,
    serial_seed: Annotated[
        str | None,
        typer.Option(hidden=True, help="For storage pods: derive new cards' serials from this unique name."),
    ] = None,
    cluster_dir: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            hidden=True,
            help="For the installer: serve the cards to the cluster service whose settings are in DIR. A "
            "gateway then runs only if --config specifies its cards.",
        ),
    ] = None,
) -> None:
    """Run cards on the drives, and a gateway, until Ctrl-C. Cached blocks survive a restart."""
    exit_on_stop(EXIT_INTERRUPTED if validate_config or prepare or force else 0)
    paths = ServerPaths.inside(directory) if directory else default_paths()
    user = _user(user_name) if user_name else None
    # The option has read the variable. An empty one would turn off the gateway's remembered limit.
    os.environ.pop(MAX_AGE_VARIABLE, None)
    given = {
        "metrics": metrics,
        "thread_pool_size": workers,
        "memory_tier_size": memory_tier,
        "max_age": max_age,
        "namespace_secrets": str(namespace_secrets.absolute()) if namespace_secrets else None,
        "allow_plain_tcp": allow_plain_tcp or None,
    }
    source = _settings_source(paths, config, given)
    peers = _peer_settings(peer_names or [], secret)
    if validate_config:
        refuse_typos(named_drives or [], paths.state)
        _validate(source, paths, user, _group(group, user), peers, in_cluster=cluster_dir is not None)
        return
    configure_log({}, is_single_server=False)
    if force:
        _format(named_drives or [])
        return
    chosen: Mapping[str, object] = {}
    with _tolerate_failure("Starting without a gateway", when=cluster_dir is not None):
        chosen = source.load()
    options = ServerOptions(
        paths,
        group=_group(group, user),
        mode=choose_mode(paths, chosen, _cluster_host(cluster_dir), peers, no_drives=no_drives),
        cluster_cards=_cluster_cards,
        card_addresses=list(dict.fromkeys(card_addresses or [])),
        allow_plain_tcp=allow_plain_tcp or bool(chosen.get("allow_plain_tcp")),
        drive_wait=drive_wait,
        unavailable_drives=unavailable_drives(named_drives or []),
        dwpd=dwpd,
        settings=chosen,
        source=source,
    )
    configure_log(chosen, is_single_server=options.mode.is_self_contained, is_automatic=automatic)
    _check_drives_fit_settings(options, named_drives or [], no_drives=no_drives)
    if not automatic:
        log_start()
    # Make new directories traversable by all users, because engines and cards may run as other users. Private
    # files are created with an explicit mode.
    os.umask(0o022)

    usable = [path for path in named_drives or [] if path not in options.unavailable_drives]
    # The supervisor of an automatic server has none of the engine's surroundings, so `akv run` decides.
    unattended = not prepare and (unattended or (is_unattended() and not automatic))
    tokens = [token.strip() for token in (discard_blocks or "").split(",")]
    limit = chosen.get("max_age", max_age)  # `chosen` is empty if a cluster host's gateway.yaml is invalid.
    seconds = None if limit is None else parse_max_age(limit)
    request = DriveRequest(
        usable, capacity, drives_per_card, serial_seed, trust_volume, tokens, unattended, seconds
    )

    def planner() -> StartPlanner:
        if (prepare or cluster_dir) and not named_drives and not (paths.state / DRIVES_FILE).exists():
            raise ServerError(f"{'--prepare' if prepare else '--cluster-dir'} needs the drives; name them")
        return StartPlanner(request, options, user)

    def choose() -> StartPlan:
        plan = planner().prepare() if prepare else planner().plan()
        if named_drives and not plan.options.unconfirmed and not automatic:
            print_unused_files(paths, plan.cards)
        return plan

    if not prepare and not cluster_dir:  # The restrictions on the path apply only to the gateway's sockets.
        _check_socket_directory(paths.runtime)
    _require_hidden_from_engines(named_drives or [], paths)
    adopt_idle_directory(paths, named_drives or [])
    refuse_typos(named_drives or [], paths.state)
    prepare_state(paths, user)
    refuse_other_host(paths.state)
    if prepare:
        print_cards(choose().cards)
        return
    cards_are_optional = names_cards(chosen) and not named_drives
    with nullcontext(lambda: None) if automatic else _lock(paths, lambda: planner().check()) as on_stop:
        _run_server(
            options, user, choose, automatic=automatic, cards_are_optional=cards_are_optional, on_stop=on_stop
        )


def _validate(
    source: SettingsSource,
    paths: ServerPaths,
    user: pwd.struct_passwd | None,
    group: int,
    peers: PeerSettings | None,
    *,
    in_cluster: bool,
) -> None:
    """Check the settings as a reload would, or as a start would if no server runs."""
    chosen = source.load()
    choose_mode(paths, chosen, None, peers)  # Raises an error if the settings conflict with --peers.
    is_running = _is_running(paths)
    if user is not None:
        become(user, [group])
        if is_running:
            source.load()  # A reload reads the file without root's privileges.
    if in_cluster and not names_cards(chosen):
        return
    baseline = Baseline.before_start(paths, group, chosen)
    if is_running and (running := Baseline.load(paths)):
        # Settings for another mode take effect only at a restart, with that mode's defaults.
        keeps_mode = ("storage_devices" in running.defaults) != names_cards(chosen)
        baseline = running if keeps_mode else replace(running, defaults=baseline.defaults)
    require_runnable(source.file, chosen, baseline)


def _is_running(paths: ServerPaths) -> bool:
    if not paths.server_lock.exists():
        return False
    with state_errors():
        lock = try_lock(require_trusted(paths.server_lock))
    if lock is not None:
        os.close(lock)
    return lock is None


def _settings_source(paths: ServerPaths, config: Path | None, given: Mapping[str, object]) -> SettingsSource:
    default_config = SYSTEM_CONFIG if paths == SYSTEM_PATHS else None
    return SettingsSource(config.absolute() if config else default_config, given)


def _peer_settings(lists: Sequence[str], secret: Path | None) -> PeerSettings | None:
    if not lists:
        if secret is not None:
            raise ServerError("--secret has no effect without --peers; name the peers, or remove --secret")
        return None
    names = [_peer_name(name.strip()) for names in lists for name in names.split(",")]
    if secret is None:
        raise ServerError(f"--peers needs --secret FILE; {CREATE_ADVICE}")
    return PeerSettings(list(dict.fromkeys(names)), PeerSecret.read(secret))


def _peer_name(text: str) -> str:
    try:
        name = canonical_host(text)
    except AddressError as error:
        raise ServerError(f"--peers: {error}; separate names by commas, and omit ports") from None
    # A final dot makes the resolver skip its search domains.
    return f"{name}." if text.endswith(".") else name


def _format(devices: Sequence[Path]) -> None:
    asyncio.run(format_devices(devices))
    print(f"Formatted {', '.join(map(str, devices))}. To serve, name all drives again without --force.")


def _run_server(
    options: ServerOptions,
    user: pwd.struct_passwd | None,
    choose: Callable[[], StartPlan],
    *,
    automatic: bool,
    cards_are_optional: bool,
    on_stop: Callable[[], None],
) -> None:
    """Prepare the locked directories, plan the cards with `choose`, and serve until a stop signal."""
    paths = options.paths
    in_cluster = isinstance(options.mode, ClusterMember)
    if in_cluster and options.mode.secret_file and user is None:
        require_trusted(options.mode.secret_file)
    with heartbeat(paths.state), capture_output():
        prepare_directories(paths, user, for_cluster=in_cluster)
        with _tolerate_failure("The gateway's directories are unusable", when=in_cluster):
            prepare_socket_directories(paths, user)
        if options.mode.is_self_contained:
            # Check the settings first, because `choose` may save a list or a size that empties a card.
            baseline = Baseline.before_start(paths, options.group, options.settings)
            require_runnable(options.source.file, options.settings, baseline)
        plan = StartPlan([], replace(options, max_age=load_drives(paths.state).max_age))
        with _tolerate_failure("Starting without cards", when=cards_are_optional):
            plan = choose()
        on_start = require_a_card if automatic else announce
        drives, mark_unused = _access_drives(plan.cards, user, plan.options)
        loss = run_grpc_loop(
            service.serve(drives, replace(plan.options, mark_unused=mark_unused), on_start, on_stop)
        )
    if loss:
        print(f"{'akv:' if automatic else 'Stopped.'} {loss}")
    elif not automatic:
        print("Stopped. The drives keep their blocks.")


@contextmanager
def _tolerate_failure(event: str, *, when: bool) -> Iterator[None]:
    """If `when` is true, log an error as `event` instead of raising it.

    A cluster host can then start its cards without its gateway, or its gateway without its cards.
    """
    try:
        yield
    except (ConfigError, ServerError, OSError) as error:
        if not when:
            raise
        log.warning(event, error=str(error))


def _check_drives_fit_settings(
    options: ServerOptions, named_drives: Sequence[Path], *, no_drives: bool
) -> None:
    origin = options.source.file or "--config"
    if no_drives and options.mode.runs_cards:
        raise ServerError(f"the gateway has no cards; pass --peers, or set cluster_hostname in {origin}")
    if no_drives and named_drives:
        raise ServerError("--no-drives conflicts with the named drives; omit one or the other")
    if named_drives and not options.mode.runs_cards:
        raise ServerError(
            f"{origin} names other cards, so the gateway would not use the drives; omit the drives, or add "
            "the drives to the cluster with the installer"
        )
    if not options.mode.runs_cards and saved_cards(options.paths.state):
        log.warning("The drives of the last run are unused, because the gateway uses only other cards")


def _cluster_cards(loop: ControlLoop) -> CardSource:
    from controlplane.cluster.gateway.source import EtcdCards  # noqa: PLC0415 - one server needs no cluster

    return EtcdCards(loop)


def _cluster_host(directory: Path | None) -> ClusterHost | None:
    if directory is None:
        return None
    from controlplane.cluster.settings import read_card_settings  # noqa: PLC0415 - one server needs no cluster

    return ClusterHost(*read_card_settings(directory))


def _check_socket_directory(directory: Path) -> None:
    if problem := length_problem(directory):
        raise ServerError(f"{problem}, with --dir or AKV_DIR")


def _require_hidden_from_engines(drives: Sequence[Path], paths: ServerPaths) -> None:
    engines = paths.bound_gateway_socket.parent
    for drive in drives:
        if drive.resolve().is_relative_to(engines.resolve()):
            raise ServerError(
                f"{drive} is in {engines}, which the engines' containers mount; choose another path"
            )


def _access_drives(
    cards: Sequence[CardSpec], user: pwd.struct_passwd | None, options: ServerOptions
) -> tuple[dict[CardSpec, DriveAccess], MarkDrives | None]:
    """Return each card's `DriveAccess`, and the value of `ServerOptions.mark_unused`.

    With `user`, start the root process that opens the drives (`drives/opener.py`), and then drop
    root privileges.
    """
    # A cluster keeps its clears in etcd, and a later release's drives must stay unchanged.
    keeps_clears = options.mode.is_self_contained and not options.has_later_files
    unused = UnusedDrives.find(options.paths.state, cards, user) if keeps_clears else UnusedDrives()
    if user is None:
        return {card: LocalDrives(card, cards) for card in cards}, unused if unused.ids else None
    drives, mark_unused = start_opener(cards, unused, user) if cards or unused.ids else ([], None)
    become(user, [options.group])  # The server must be in the group to assign its sockets to the group.
    needed: dict[str, object] = {"--dir": options.paths.work}
    if options.mode.is_self_contained:  # In a cluster, a gateway's problem must not stop the cards.
        needed["--namespace-secrets"] = options.settings.get("namespace_secrets")
    for option, path in needed.items():
        if path and not os.access(str(path), os.R_OK):
            raise ServerError(f"--user {user.pw_name} cannot read {path}; grant access, or change {option}")
    return dict(zip(cards, drives, strict=True)), mark_unused if unused.ids else None


@contextmanager
def _lock(paths: ServerPaths, before_takeover: Callable[[], None]) -> Iterator[Callable[[], None]]:
    """Hold the server's lock, and yield a function that announces the stop. Then wait for the memory tier."""
    if is_automatic(paths):
        before_takeover()  # A refusal must come before the engines' server is stopped.
    lock = lock_directory(paths)
    if lock is None:
        raise ServerError(f"`akv serve` is already running in {paths.state}; stop it or pass another --dir")
    try:
        yield partial(mark_stopping, lock)
        keepers = keepers_of(paths.gateway_config)
    finally:
        os.close(lock)
    # The next server may start meanwhile, because the kernel can reclaim the tier's pages at any time.
    service.wait_for_memory(keepers)


def _group(name: str | None, user: pwd.struct_passwd | None) -> int:
    """Return the gid that may use the sockets, given the values of --group and --user."""
    is_root = os.geteuid() == 0
    if not is_mapped("gid", os.getegid()):
        raise ServerError("this user namespace does not map your group; map it, as `unshare -r` does")
    if name is None and user is not None:
        # Use the group of --user, not of the invoking user. The server joins the returned group, and could
        # otherwise access the invoking user's files.
        return user.pw_gid
    if name is None:
        # A user who needs sudo for the drives will start the engine without sudo, so use that user's group.
        gid = int(os.environ.get("SUDO_GID", os.getegid()))
        return gid if is_root and is_mapped("gid", gid) else os.getegid()
    try:
        gid = int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid
    except KeyError:
        raise ServerError(f"--group: there is no group {name}; create it with groupadd") from None
    if not is_mapped("gid", gid):
        raise ServerError(f"--group: the group {name} does not exist in this user namespace; omit --group")
    if not is_root and gid not in (os.getegid(), *os.getgroups()):
        raise ServerError(f"--group: you are not a member of {name}; join it, or run this as root")
    return gid


def _user(name: str) -> pwd.struct_passwd:
    if os.geteuid() != 0:
        raise ServerError("--user needs root")
    try:
        user = pwd.getpwnam(name)
    except KeyError:
        raise ServerError(f"--user: there is no user {name}; create it with useradd") from None
    if not is_mapped("uid", user.pw_uid):
        raise ServerError(f"--user: the user {name} does not exist in this user namespace; omit --user")
    return user
