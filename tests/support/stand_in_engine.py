"""A program with an engine's name and metadata, which reports how it was started."""

from __future__ import annotations

import sys
from pathlib import Path

_SOURCE = """
import json, os, signal, sys
from importlib import metadata

import akv_client

signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
report = {
    "pid": os.getpid(),
    "arguments": sys.argv[1:],
    "client": akv_client.__file__,
    "plugins": [entry.value for entry in metadata.entry_points(group="vllm.general_plugins")],
    "socket": akv_client.ClientConfig(namespace="test").addresses[0],
    "has_server_packages": any(found.name == "grpcio" for found in metadata.distributions()),
}
# One write keeps the line whole if another process shares the pipe.
os.write(1, json.dumps({"event": "started", **report}).encode() + b"\\n")
while "--wait" in sys.argv:
    signal.pause()
"""


def install_stand_in(directory: Path, name: str, version: str, python: str = f"{sys.executable} -S") -> Path:
    """Write the program and its metadata into a directory, and return the program.

    The metadata is found if the directory is on PYTHONPATH. By default the program cannot import this
    environment's packages, so it finds akv's client only if its launcher provides the client.
    """
    metadata = directory / f"{name}-{version}.dist-info/METADATA"
    metadata.parent.mkdir(parents=True)
    metadata.write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    program = directory / name
    program.write_text(f"#!{python}\n{_SOURCE}")
    program.chmod(0o755)
    return program
