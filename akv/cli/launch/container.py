"""The `docker run` line that starts an engine's image with akv."""

from __future__ import annotations

import os
import re
import shlex
import stat
import sys
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path

from akv_client.attach.engines import find_engine, find_tenants_file, parse_option_words
from akv_client.attach.folder import PROGRAM
from akv_client.compat.flags import parse_flags
from akv_client.compat.releases import OVERRIDE_VARIABLE, newest_release
from huggingface_hub.constants import HF_HOME, HF_HUB_CACHE

_OFFICIAL_IMAGES = {"vLLM": "vllm/vllm-openai", "SGLang": "lmsysorg/sglang"}
_CLIENT = Path("/opt/akv/python")
_SOCKETS = Path("/run/akv")
_HF_HOME = Path("/huggingface")
_NVIDIA_DRIVER = Path("/dev/nvidiactl")
_FILE_FLAGS = ("--model", "--model-path", "--config")
_ENGINE_VARIABLE = re.compile(
    rf"(VLLM|SGLANG|NCCL)_\w+|HF_(TOKEN|ENDPOINT|HUB_OFFLINE)|CUDA_VISIBLE_DEVICES|{OVERRIDE_VARIABLE}"
)
_SECRET_VARIABLE = re.compile(r"(^|_)(KEY|TOKEN|SECRET|PASSWORD)(_|$)")


def docker_line(
    command: Sequence[str], option_words: Sequence[str], image: str | None, folder: Path, gateway: Path | None
) -> str:
    """Return a multi-line `docker run` command. Podman accepts the same arguments.

    The container shares the host's network, so the engine listens at the same address as without a container.
    The command passes on this process's engine-related environment variables, and mounts Hugging Face's cache
    directory. This function creates that directory if it is missing.

    Args:
        command: The engine's command in the image. A local model and a `--config` file are mounted.
        option_words: Connector options as `NAME=VALUE`.
        image: The engine's image, or None for the official image of the newest supported release.
        folder: The directory that contains the published `akv_client` package.
        gateway: The gateway's socket, or None if the options specify a TCP port.

    Raises:
        ValueError: The socket does not exist, or a volume would expose the gateway's private files.
        OSError: The cache directory cannot be created, or the socket's directory cannot be listed.
    """
    gpus = ["--gpus", "all"] if _NVIDIA_DRIVER.exists() else []
    variables = sorted(filter(_ENGINE_VARIABLE.fullmatch, os.environ))
    secrets = list(filter(_SECRET_VARIABLE.search, variables))
    # The command line is printed, so pass only the name of a secret variable. `docker run` then copies the
    # value from the user's environment.
    settings = [name if name in secrets else f"{name}={os.environ[name]}" for name in variables]
    caches = _mount_caches()
    files = _mount_files(command, option_words)
    if gateway:
        _require_gateway_outside([*caches, *files], gateway.resolve())
    lines = [
        ["docker", "run", "--rm", *gpus, "--network", "host", "--ipc", "host"],
        _repeat("-e", settings),
        caches,
        files,
        _mount_gateway(gateway.resolve()) if gateway else [],
        ["-v", f"{folder}:{_CLIENT}:ro", "--entrypoint", str(_CLIENT / PROGRAM)],
        [image or _official_image(command), *_repeat("--option", option_words), *command],
    ]
    # `${NAME?}` makes the command fail if a secret is unset, so a server never starts without its API key.
    required = "".join(f'{name}="${{{name}?}}" ' for name in secrets)
    return required + " \\\n  ".join(shlex.join(line) for line in lines if line)


def _repeat(flag: str, values: Iterable[str]) -> list[str]:
    return [word for value in values for word in (flag, value)]


def _official_image(command: Sequence[str]) -> str:
    engine = find_engine(command).name
    return f"{_OFFICIAL_IMAGES[engine]}:v{newest_release(engine)}"


def _require_gateway_outside(flags: Sequence[str], socket: Path) -> None:
    """Refuse a volume that would also give the container the gateway's control sockets."""
    sources = [volume.partition(":")[0] for flag, volume in pairwise(flags) if flag == "-v"]
    for source in filter(os.path.isabs, sources):  # A source that is not an absolute path is a named volume.
        if socket.is_relative_to(Path(source).resolve()):
            raise ValueError(
                f"the container would mount {source}, which contains the gateway's private files; "
                "keep the model and Hugging Face's cache in directories of their own"
            )


def _mount_gateway(socket: Path) -> list[str]:
    try:
        group = socket.stat().st_gid
    except OSError as error:
        raise ValueError(
            f"cannot see the group of {socket}: {error.strerror}; start the gateway first"
        ) from None
    if others := sorted(path.name for path in socket.parent.iterdir() if path != socket):
        raise ValueError(
            f"the container would mount {socket.parent}, which also holds {others[0]}; give the gateway's "
            "client_socket a directory of its own"
        )
    directory = socket.parent.stat()
    if not directory.st_mode & (stat.S_IXGRP if directory.st_gid == group else stat.S_IXOTH):
        print(
            f"akv: warning: {socket.parent} is closed to other users, so an image that does not run as root "
            f"caches nothing; run `chmod go+x {shlex.quote(str(socket.parent))}`",
            file=sys.stderr,
        )
    # Mount the directory instead of the socket, because a restarted gateway creates a new socket.
    words = ["-v", f"{socket.parent}:{_SOCKETS}:ro", "--group-add", str(group)]
    if socket.name != "gateway.sock":
        words += ["-e", f"AKV_GATEWAY_SOCKET={_SOCKETS / socket.name}"]
    return words


def _mount_caches() -> list[str]:
    # Create missing cache directories now, because Docker would create them with root as the owner.
    for directory in (HF_HOME, HF_HUB_CACHE):
        try:
            Path(directory).mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise OSError(f"cannot create {directory}: {error.strerror}; set HF_HOME elsewhere") from None
    volumes = [f"{HF_HOME}:{_HF_HOME}"]
    hub = Path(HF_HUB_CACHE).resolve()
    if hub != Path(HF_HOME).resolve() / "hub":
        volumes.append(f"{hub}:{_HF_HOME / 'hub'}")
    return [*_repeat("-v", volumes), "-e", f"HF_HOME={_HF_HOME}"]


def _mount_files(command: Sequence[str], option_words: Sequence[str]) -> list[str]:
    """Return the flags that give the container a local model, a `--config` file and akv's own files."""
    names = [flag.value for flag in parse_flags(command) if flag.name in _FILE_FLAGS]
    names += command[2:3]  # as in `vllm serve MODEL`
    options = parse_option_words(option_words)
    names.append(options.get("secret_file", ""))
    if tenants_file := find_tenants_file(options):
        names.append(tenants_file)
        # Mounting the directory would avoid this, but could give the container the user's whole home.
        print(
            f"akv: the container follows {tenants_file} only while the file is changed in place, as "
            "with `>>`; an editor may replace the file",
            file=sys.stderr,
        )
    paths = [Path(name) for name in names if os.path.exists(name)]
    mounts = [os.path.abspath(path) for path in paths]
    # A model snapshot in Hugging Face's cache consists of symlinks, so mount their target directories too.
    for directory in filter(Path.is_dir, paths):
        mounts += sorted(str(link.resolve().parent) for link in directory.iterdir() if link.is_symlink())
    words = _repeat("-v", (f"{mount}:{mount}:ro" for mount in dict.fromkeys(mounts)))
    return words if all(path.is_absolute() for path in paths) else [*words, "-w", os.getcwd()]
