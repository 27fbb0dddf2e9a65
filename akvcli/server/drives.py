"""Turns the paths that a user names into cards, remembers them, and finds them again by their labels."""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from akvcli.local.process import Process, find_program, wait_until
from akvcli.server import contents
from akvcli.server.contents import Label
from akvcli.server.errors import ServerError
from controlplane.base.files import write_atomically
from controlplane.base.logging import get_logger
from controlplane.base.nvme import MAX_CARD_LIMIT
from controlplane.base.units import format_bytes

log = get_logger("drives")

CARD_FILE = "akv.card"
DRIVES_FILE = "drives.json"
MIN_CAPACITY = 16 << 20
# The default directory is usually on the system's drive.
_MAX_DEFAULT_CAPACITY = 64 << 30
_DEFAULT_SHARE_OF_FREE = 0.25
_SHARE_OF_FREE = 0.5


@dataclass(frozen=True, slots=True)
class Drive:
    """A card's device or file. A device may since have moved away from `path`."""

    path: Path
    is_device: bool
    label: Label

    @property
    def nqn(self) -> str:
        return f"nqn.2026-01.example.akv:{self.label.serial.lower()}"

    def card_command(self, path: Path, records: Path) -> list[str]:
        """Return the command that serves this drive, now at `path`. It still needs --id and --listen."""
        command = [find_program("akv-softcard"), "serve", f"--file={path}", f"--state-dir={records}"]
        command += [f"--serial={self.label.serial}", f"--nqn={self.nqn}", f"--capacity={self.label.capacity}"]
        return [*command, "--direct"] if self.label.direct else command


_DRIVE_LIST = TypeAdapter(list[Drive])


def choose_drives(named: Sequence[Path], capacity: int | None, state: Path) -> list[Drive]:
    """Return the drives to serve, and remember them. Blank ones are formatted once all have been checked.

    Args:
        named: Devices, files and directories. Without any, the remembered drives are returned unchecked, and
            without those, a file in `state`.
        capacity: Bytes of each new card, or None to derive them from the drive. Smaller cards grow to it
            when they next start.
        state: The server's state directory.

    Raises:
        ServerError: A drive is unusable, or holds other data.
    """
    default = state / CARD_FILE
    if not named:
        remembered = _load(state / DRIVES_FILE)
        if any(drive.path != default for drive in remembered):
            if capacity is not None and any(drive.label.capacity < capacity for drive in remembered):
                log.warning("The cards keep their size; name the drives to grow them")
            return remembered
    if len(named) > MAX_CARD_LIMIT:
        raise ServerError(f"{len(named)} drives are too many; name at most {MAX_CARD_LIMIT}")
    try:
        paths = [_card_path(path.absolute()) for path in named] or [default]
        drives = _claim(paths, capacity, default)
    except PermissionError as error:
        raise ServerError(
            f"{error.filename}: permission denied; run this as root, or name a directory that you own"
        ) from error
    write_atomically(state / DRIVES_FILE, _DRIVE_LIST.dump_json(drives, indent=2), 0o644)
    return drives


def locate(drive: Drive) -> Path:
    """Return the path at which a drive is now.

    Raises:
        ServerError: The drive is missing, in use, or has been given to something else.
    """
    candidates = [drive.path]
    if drive.is_device:
        candidates += sorted(Path("/dev", entry.name) for entry in Path("/sys/class/block").glob("*"))
    problem = ServerError(f"its drive is missing or unreadable (it was {drive.path})")
    for path in candidates:
        try:
            if not contents.holds_card(path, drive.label.serial):
                continue
            # The members of an array or a multipath device can show the label too.
            _require_idle(path)
            contents.require_no_signature(path)
        except OSError:
            continue
        except ServerError as error:
            problem = error
        else:
            return path
    raise problem


def _load(path: Path) -> list[Drive]:
    try:
        return _DRIVE_LIST.validate_json(path.read_bytes())
    except FileNotFoundError:
        return []
    except ValidationError as error:
        raise ServerError(f"{path} is corrupt; name the drives again, which keeps their blocks") from error


def _card_path(named: Path) -> Path:
    if named.is_block_device():
        return named
    path = named / CARD_FILE if named.is_dir() else named
    target = path.resolve()
    # A mistyped device must not become a file in memory.
    if target.is_relative_to("/dev") and not target.is_relative_to("/dev/shm"):  # noqa: S108
        raise ServerError(f"{named} is not a block device; `lsblk` lists them")
    if path.exists() and not path.is_file():
        raise ServerError(f"{path} is not a block device, a file or a directory")
    if not target.parent.is_dir():
        raise ServerError(f"the directory {target.parent} does not exist; create or mount it")
    return target


def _claim(paths: Sequence[Path], capacity: int | None, default: Path) -> list[Drive]:
    _require_distinct([(path, _identity(path)) for path in paths], "are the same drive")
    found = {path: label for path in paths if (label := _inspect(path))}
    _require_distinct([(path, label.serial) for path, label in found.items()], "hold the same card")
    blank = [path for path in paths if path not in found]
    growing = [path for path, label in found.items() if capacity is not None and capacity > label.capacity]
    for path, label in found.items():
        if capacity is not None and capacity < label.capacity:
            kept = format_bytes(label.capacity)
            log.warning("A card keeps its size, because shrinking would empty it", drive=str(path), size=kept)
    sharers = Counter(path.parent.stat().st_dev for path in blank + growing if not path.is_block_device())
    labels = dict(found)
    for path in blank + growing:
        size = _new_capacity(path, capacity, sharers[path.parent.stat().st_dev], is_default=path == default)
        if path in growing:
            contents.require_blank(path, start=found[path].capacity)
            labels[path] = replace(found[path], capacity=size)
        else:
            # The serial must stay unique in any cluster that the server joins later.
            labels[path] = Label(f"AKV{secrets.token_hex(6).upper()}", size, _supports_direct_io(path))
    drives = [Drive(path, path.is_block_device(), labels[path]) for path in paths]
    for drive in drives:
        if drive.path in blank:
            _format(drive)
    return drives


def _identity(path: Path) -> object:
    if not path.exists():
        return path
    status = path.stat()
    return status.st_rdev if path.is_block_device() else (status.st_dev, status.st_ino)


def _require_distinct(identities: Sequence[tuple[Path, object]], complaint: str) -> None:
    seen: dict[object, Path] = {}
    for path, identity in identities:
        if identity in seen:
            raise ServerError(f"{seen[identity]} and {path} {complaint}; name only one of them")
        seen[identity] = path


def _inspect(path: Path) -> Label | None:
    """Return a card's label, or None for a blank drive. Raises ServerError for anything else."""
    target = path if path.exists() else path.parent
    if not os.access(target, os.W_OK):
        raise ServerError(f"{target} is not writable; run this as root, or name a directory that you own")
    if not path.exists():
        return None
    if path.is_block_device() and contents.is_read_only(path):
        raise ServerError(f"{path} is read-only; run `blockdev --setrw {path}`, or name another drive")
    label = contents.read_label(path)
    if label is not None:  # It may be busy, because the installer can run while the card does.
        contents.require_no_signature(path)
        return label
    _require_idle(path)
    contents.require_no_signature(path)
    log.info("Checking that the drive is blank", drive=str(path))
    contents.require_blank(path)
    return None


def _require_idle(path: Path) -> None:
    if path.is_block_device() and contents.is_busy(path):
        raise ServerError(
            f"{path} is in use: mounted, part of a volume or array, or held by a program; see `lsblk {path}`"
        )


def _new_capacity(path: Path, wanted: int | None, sharers: int, *, is_default: bool) -> int:
    """Return the bytes of a new or growing card. It is one of `sharers` such files on its file system."""
    size = contents.size_of(path) if path.exists() else 0
    if path.is_block_device():
        room = size
    else:
        allocated = path.stat().st_blocks * 512 if size else 0
        room = allocated + shutil.disk_usage(path.parent).free // sharers
    if is_default:
        share = min(int(room * _DEFAULT_SHARE_OF_FREE), _MAX_DEFAULT_CAPACITY)
    else:
        share = int(room * _SHARE_OF_FREE)
    capacity = max(wanted or size or share, MIN_CAPACITY)
    if capacity > room:
        raise ServerError(
            f"{path} has room for {format_bytes(room)}, but its card needs {format_bytes(capacity)}; "
            "lower --capacity or name another drive"
        )
    return capacity


def _supports_direct_io(path: Path) -> bool:
    if path.is_block_device():
        return True
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=path.parent) as probe:
        os.close(os.open(probe.name, os.O_RDONLY | os.O_DIRECT))
        return True
    return False


def _format(drive: Drive) -> None:
    """Run the card until it has written its label, so that no later start has to trust a device name."""
    log.info("Creating a card", drive=str(drive.path), size=format_bytes(drive.label.capacity))
    if not drive.is_device:
        drive.path.touch(0o600)
        with suppress(PermissionError):  # Another user's file keeps the mode that they chose.
            drive.path.chmod(0o600)
    with tempfile.TemporaryDirectory(prefix="akv-") as directory:
        command = [*drive.card_command(drive.path, Path(directory)), "--id=new", "--listen=127.0.0.1:0"]
        log_file = Path(directory, "log")
        with Process(f"the card on {drive.path}", [*command, "--threads=1"], log_file) as card:
            wait_until(lambda: _has_opened(card.read_log()), f"a card on {drive.path}", processes=[card])


def _has_opened(log_text: str) -> bool:
    return '"store_recovering"' in log_text or '"ready"' in log_text
