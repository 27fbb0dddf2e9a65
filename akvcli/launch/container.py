"""The `docker run` line that starts an engine's image with akv."""

from __future__ import annotations

import os
import shlex
import stat
import sys
from collections.abc import Sequence
from pathlib import Path

from akv_client.attach.engines import find_engine
from akv_client.attach.folder import PROGRAM
from akv_client.compat.releases import OVERRIDE_VARIABLE, TESTED_RELEASES
from huggingface_hub.constants import HF_HOME

_OFFICIAL_IMAGES = {"vLLM": "vllm/vllm-openai", "SGLang": "lmsysorg/sglang"}
_CLIENT = Path("/opt/akv/python")
_SOCKETS = Path("/run/akv")
_NVIDIA_DRIVER = Path("/dev/nvidiactl")


def docker_line(
    command: Sequence[str], option_words: Sequence[str], image: str | None, folder: Path, gateway: Path | None
) -> str:
    """Return a shell command of several lines, which podman accepts too.

    The container shares the host's network, so the engine listens where it would without a container. It
    also shares Hugging Face's cache directory, which this creates.

    Args:
        command: The engine's command in the image. Existing paths in it are mounted.
        option_words: Connector options as `NAME=VALUE`.
        image: The engine's image, or None for the official one of the supported release.
        folder: The client folder.
        gateway: The gateway's socket, or None if the options name a port.

    Raises:
        ValueError: The engine has no official image, or the socket does not exist.
        OSError: The cache directory cannot be created.
    """
    # Docker would create it for root.
    Path(HF_HOME).mkdir(parents=True, exist_ok=True)
    gpus = ["--gpus", "all"] if _NVIDIA_DRIVER.exists() else []
    # Docker copies these from the caller, so that no token is printed.
    variables = ["-e", "HF_TOKEN", *(["-e", OVERRIDE_VARIABLE] if OVERRIDE_VARIABLE in os.environ else [])]
    options = [word for option in option_words for word in ("--option", option)]
    lines = [
        ["docker", "run", "--rm", *gpus, "--network", "host", "--ipc", "host", *variables],
        ["-v", f"{HF_HOME}:/root/.cache/huggingface", "-v", "akv-file-hashes:/root/.cache/akv"],
        _mount_paths([*command[1:], *option_words]),
        _mount_gateway(gateway) if gateway else [],
        ["-v", f"{folder}:{_CLIENT}:ro", "--entrypoint", str(_CLIENT / PROGRAM)],
        [image or _official_image(command), *options, *command],
    ]
    return " \\\n  ".join(shlex.join(line) for line in lines if line)


def _official_image(command: Sequence[str]) -> str:
    engine = find_engine(command).name
    if engine not in _OFFICIAL_IMAGES:
        raise ValueError(f"name {engine}'s image with --image")
    return f"{_OFFICIAL_IMAGES[engine]}:v{TESTED_RELEASES[engine].replace('x', '0')}"


def _mount_gateway(socket: Path) -> list[str]:
    try:
        group = socket.stat().st_gid
    except OSError as error:
        raise ValueError(
            f"cannot see the group of {socket}: {error.strerror}; start the gateway first"
        ) from None
    directory = socket.parent.stat()
    if not directory.st_mode & (stat.S_IXGRP if directory.st_gid == group else stat.S_IXOTH):
        print(
            f"akv: warning: {socket.parent} is closed to other users, so an image that does not run as root "
            f"caches nothing; run `chmod go+x {shlex.quote(str(socket.parent))}`",
            file=sys.stderr,
        )
    # The directory, because a gateway that restarts replaces the socket.
    words = ["-v", f"{socket.parent}:{_SOCKETS}:ro", "--group-add", str(group)]
    if socket.name != "gateway.sock":
        words += ["-e", f"AKV_GATEWAY_SOCKET={_SOCKETS / socket.name}"]
    return words


def _mount_paths(arguments: Sequence[str]) -> list[str]:
    """Return the flags that keep the meaning of the host's paths, such as a model's, in the container."""
    values = [argument.rpartition("=")[2] for argument in arguments]
    paths = [value for value in values if value.strip("/") and os.path.exists(value)]
    words = []
    for path in dict.fromkeys(map(os.path.abspath, paths)):
        words += ["-v", f"{path}:{path}"]
    if not all(map(os.path.isabs, paths)):
        words += ["-w", os.getcwd()]
    return words
