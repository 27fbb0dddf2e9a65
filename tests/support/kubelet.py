"""HTTP probes and Secret volumes, as a kubelet provides them."""

from __future__ import annotations

import shutil
import tempfile
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path

from tests.support.procs import DEFAULT_TIMEOUT


def probe(address: str, path: str, seconds: float = DEFAULT_TIMEOUT) -> int | None:
    """Return the HTTP status, or None if there is no response."""
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=seconds) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    except OSError:
        return None


def mount_secret(directory: Path, files: Mapping[str, bytes]) -> None:
    """Create or atomically replace a Secret volume: files of mode 0440 behind the link `..data`."""
    directory.mkdir(exist_ok=True)
    version, data = Path(tempfile.mkdtemp(prefix="..", dir=directory)), directory / "..data"
    previous = data.resolve() if data.exists() else None
    for name, content in files.items():
        (version / name).write_bytes(content)
        (version / name).chmod(0o440)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..data_tmp").symlink_to(version.name)
    (directory / "..data_tmp").replace(data)
    if previous is not None:
        shutil.rmtree(previous)
