"""Run a card on each drive, and a gateway, until Ctrl-C. Cached blocks survive a restart."""

from __future__ import annotations

import argparse
import asyncio
import grp
import json
import os
import pwd
import shlex
import shutil
from collections.abc import Mapping
from pathlib import Path

from akvcli.local.cluster import prepare_directory
from akvcli.local.process import find_program
from akvcli.server.checks import check_socket
from akvcli.server.child import Child
from akvcli.server.drives import choose_drives
from akvcli.server.errors import ServerError
from akvcli.server.gateway import Gateway
from akvcli.server.server import Server, ServerOptions
from akvcli.server.service import serve
from controlplane.base.files import try_lock
from controlplane.base.logging import configure_logging
from controlplane.base.server_paths import ServerPaths, default_paths
from controlplane.base.units import format_bytes


def run(arguments: argparse.Namespace) -> int:
    options = _server_options(arguments)
    paths = options.paths
    configure_logging("akv", fmt="keyvalue", limit_repeats=True)
    # The engines' and the cards' users must get through the directories. Private files set their own mode.
    os.umask(0o022)
    if arguments.prepare:
        if not arguments.drives:
            raise ServerError("--prepare needs the drives; name them")
        paths.state.mkdir(parents=True, exist_ok=True)
        for drive in choose_drives(arguments.drives, arguments.capacity, paths.state):
            print(f"Card:    {drive.label.serial}  {format_bytes(drive.label.capacity)}  {drive.path}")
        return 0
    prepare_directory(paths.state)
    prepare_directory(paths.runtime)
    lock = try_lock(paths.state / "serve.lock")
    if lock is None:
        raise ServerError(f"`akv serve` is already running in {paths.state}; stop it or pass another --dir")
    try:
        drives = choose_drives(arguments.drives, arguments.capacity, paths.state)
        asyncio.run(serve(drives, options, _announce))
    finally:
        os.close(lock)
    print("Stopped. The drives keep their blocks.")
    return 0


def _server_options(arguments: argparse.Namespace) -> ServerOptions:
    if arguments.cluster_address and not arguments.secret_file:
        raise ServerError("--cluster-address needs --secret-file, with the secret of the cluster's cards")
    paths = default_paths()
    if arguments.dir is not None:
        directory = arguments.dir.expanduser().absolute()
        paths = ServerPaths(directory, directory)
    return ServerOptions(
        paths,
        group=_group(arguments.group),
        card_user=_card_user(arguments.card_user) if arguments.card_user else None,
        cluster_address=arguments.cluster_address,
        secret_file=arguments.secret_file.absolute() if arguments.secret_file else None,
        dwpd=arguments.dwpd,
    )


def _group(name: str | None) -> int:
    is_root = os.geteuid() == 0
    if name is None:
        # Whoever needed sudo for the drives will start the engine without it.
        return int(os.environ.get("SUDO_GID", os.getegid())) if is_root else os.getegid()
    try:
        gid = int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid
    except KeyError:
        raise ServerError(f"--group: there is no group {name}; create it with groupadd") from None
    if not is_root and gid not in (os.getegid(), *os.getgroups()):
        raise ServerError(f"--group: you are not a member of {name}; join it, or run this as root")
    return gid


def _card_user(name: str) -> pwd.struct_passwd:
    if os.geteuid() != 0:
        raise ServerError("--card-user needs root")
    try:
        return pwd.getpwnam(name)
    except KeyError:
        raise ServerError(f"--card-user: there is no user {name}; create it with useradd") from None


def _announce(server: Server, problems: Mapping[Child, str]) -> None:
    for card in server.cards:
        place = f"NOT SERVING: {problems[card]}" if card in problems else card.path
        print(f"Card:    {card.serial}  {format_bytes(card.drive.label.capacity)}  {place}")
    print(f"Log:     {server.paths.log_file}")
    if server.gateway is not None:
        print(_instructions(server.paths, server.gateway))
    print("Ready.", flush=True)


def _command_name(name: str) -> str:
    """Return the name of one of our programs, or its path if the name would not find it."""
    program = find_program(name)
    on_path = shutil.which(name)
    return name if on_path and os.path.samefile(on_path, program) else program


def _instructions(paths: ServerPaths, gateway: Gateway) -> str:
    config = gateway.config
    transfer_config = {
        "kv_connector": "AkvConnector",
        "kv_connector_module_path": "akv_client.vllm",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"socket": config.client_socket},
    }
    words = [_command_name("clustercli")]
    if paths != default_paths():
        words += ["--host", f"unix:{paths.api_socket}"]
    clustercli = shlex.join(words)
    return f"""\
Gateway: {check_socket(Path(config.client_socket)).text}
Metrics: http://{config.metrics}/metrics

Serve a model (with akv-client installed next to vLLM):
  vllm serve MODEL --kv-transfer-config {shlex.quote(json.dumps(transfer_config))}

Check that it works:
  {shlex.quote(_command_name("akv"))} verify http://localhost:8000

Watch the cache:
  {clustercli} stats
  {clustercli} doctor
  {clustercli} dashboard
"""
