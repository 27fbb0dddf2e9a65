"""The directory of a server: its place, its entries, and the files that have no version of their own."""

from __future__ import annotations

import base64
import lzma
import tempfile
from pathlib import Path
from unittest import mock

from pydantic import TypeAdapter

from controlplane.base.files import MARKER
from controlplane.gateway.saved_plan import PLAN_FILE
from controlplane.gateway.server_paths import SYSTEM_PATHS, user_cache, user_paths
from controlplane.gateway.state import PIN_FILE
from controlplane.model.wear import WearHistory
from controlplane.server.account import HOST_FILE, VERSION_FILE
from controlplane.server.drives.plan import CARD_FILE
from controlplane.server.drives.saved import DRIVES_FILE
from controlplane.server.later_files import DIRECTORY_VERSION
from controlplane.server.peers.discovery import ADDRESSES_FILE, MET_PEERS_FILE
from controlplane.server.peers.joining import SERVED_CLUSTER_FILE
from dataplane.engine_history import HISTORY_FILE
from dataplane.host import HOST_UUID_FILE
from dataplane.namespaces import NAMES_FILE
from dataplane.saved_generations import GENERATIONS_FILE, LOCAL_CLEARS_FILE, WATERMARK_FILE, PeerGroup
from tests.formats.recording import Format, Recording, without_prose
from tests.support.addresses import LoopbackNet
from tests.support.releases import THIS, Build
from tests.support.server_user import ServerUser, peer_options

# Stands for the user's home directory and for the host's part of the directory's name.
_HOME = "$HOME"
_HOST = "HOST"


def stored_files(directory: Path) -> dict[str, Path]:
    """Return a stopped server's files by relative name, without those that every start writes again."""
    rewritten = (
        "*.lock",
        "cards/*",
        "serve-gateway.yaml",
        "status.prom",
        "baseline.json",
        "serve.secret",
        ".*",
    )
    files = (
        file
        for file in sorted(directory.rglob("*"))
        if file.is_file() and not any(map(file.match, rewritten))
    )
    return {str(file.relative_to(directory)): file for file in files}


def serve_with_peer(home: Path, build: Build = THIS) -> tuple[Path, list[str]]:
    """Let a user share a default file with a peer, call `store_and_clear`, and stop.

    Returns:
        The user's directory, and the addresses of the user's server and of the peer.
    """
    home.chmod(0o755)
    user, peer = ServerUser(home / "user"), ServerUser(home / "peer")
    user.build = peer.build = build
    net = LoopbackNet.pick()
    addresses = [net.host(1), net.host(2)]
    with (
        user.serve("--capacity=16M", *peer_options(user, *addresses)) as server,
        peer.serve("--capacity=16M", *peer_options(peer, *reversed(addresses))) as other,
    ):
        server.wait_for_peer()
        other.wait_for_peer()
        server.store_and_clear()
    return server.directory, addresses


def sample(build: Build = THIS) -> Recording:
    """Return the directory of `serve_with_peer`."""
    with tempfile.TemporaryDirectory(prefix="akv-") as home:
        directory, addresses = serve_with_peer(Path(home), build)
        place = (
            str(directory).replace(f"{home}/user", _HOME).replace(user_paths().state.name, f"server-{_HOST}")
        )
        files = {name: file.read_bytes() for name, file in stored_files(directory).items()}
        card = base64.b64encode(lzma.compress(files.pop(CARD_FILE))).decode()
        texts = {name: content.decode().replace(str(directory), place) for name, content in files.items()}
    return {"place": place, "addresses": addresses, "files": texts, "card": card}


def unpack(recording: Recording, home: Path) -> Path:
    """Write a recorded directory into a home directory, and return its path."""
    place = recording["place"].replace(f"server-{_HOST}", user_paths().state.name)
    directory = Path(place.replace(_HOME, str(home)))
    files = {
        name: text.replace(recording["place"], str(directory)).encode()
        for name, text in recording["files"].items()
    }
    for name, content in (files | {CARD_FILE: lzma.decompress(base64.b64decode(recording["card"]))}).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).touch(0o600)
        (directory / name).write_bytes(content)
    return directory


def _record(_: Path) -> Recording:
    with mock.patch("socket.gethostname", return_value=_HOST):
        own = user_paths().state.relative_to(user_cache().parent)
    in_work = (MARKER, GENERATIONS_FILE, LOCAL_CLEARS_FILE, WATERMARK_FILE, "wear.json")
    of_gateway = (HISTORY_FILE, HOST_UUID_FILE, NAMES_FILE, PIN_FILE, PLAN_FILE)
    of_peers = (ADDRESSES_FILE, MET_PEERS_FILE, SERVED_CLUSTER_FILE)
    work = (f"{SYSTEM_PATHS.work.name}/{name}" for name in (*in_work, *of_gateway, *of_peers))
    schemas = {
        "wear.json": TypeAdapter(WearHistory).json_schema(),
        MET_PEERS_FILE: PeerGroup.model_json_schema(),
    }
    return {
        "exact": {
            "places": {"root": str(SYSTEM_PATHS.state), "user": str(own)},
            "entries": sorted((CARD_FILE, DRIVES_FILE, HOST_FILE, VERSION_FILE, *work)),
            "schemas": {name: without_prose(schema) for name, schema in schemas.items()},
        }
    }


FORMAT = Format(
    "directory",
    str(DIRECTORY_VERSION),
    "DIRECTORY_VERSION in controlplane/server/later_files.py",
    _record,
    sample,
)
