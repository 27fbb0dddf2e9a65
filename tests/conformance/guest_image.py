"""Builds and caches a guest kernel and initramfs from Debian packages, without installing them."""

from __future__ import annotations

import gzip
import hashlib
import lzma
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

XZ_MAGIC = b"\xfd7zXZ\x00"
ELF_MAGIC = b"\x7fELF"
DOWNLOAD_SECONDS = 600
DIRECTORY, REGULAR = 0o040755, 0o100755
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
LIBRARIES = "usr/lib/x86_64-linux-gnu"
LOADER = "ld-linux-x86-64.so.2"


class LabError(Exception):
    """A prerequisite is missing or the guest failed."""


@dataclass(frozen=True)
class GuestImage:
    """A kernel and initramfs for QEMU."""

    release: str  # as in `uname -r`
    kernel: Path
    initrd: Path

    def qemu_command(self, megabytes: int, console: Path, kernel_options: str = "") -> list[str]:
        """Return the command that boots this image, with the kernel's console written to `console`."""
        if shutil.which("qemu-system-x86_64") is None:
            raise LabError("there is no qemu-system-x86_64: install the Debian package qemu-system-x86")
        options = f"console=ttyS0 quiet panic=-1 mitigations=off random.trust_cpu=on nokaslr {kernel_options}"
        # Disable ERMS and FSRM, because QEMU emulates "rep movsb" one byte at a time.
        return [
            "qemu-system-x86_64", "-accel", "tcg,thread=multi", "-cpu", "max,-erms,-fsrm",
            "-m", str(megabytes), "-smp", "1", "-nodefaults", "-display", "none", "-no-reboot",
            "-kernel", str(self.kernel), "-initrd", str(self.initrd), "-append", options,
            "-serial", f"file:{console}",
        ]  # fmt: skip


def make_image(cache: Path, modules: Iterable[str], init: str) -> GuestImage:
    """Build an image with `modules`, their dependencies and the BusyBox script `init`."""
    cache.mkdir(parents=True, exist_ok=True)
    return _build(cache, _unpacked(cache, _kernel_package()), modules, {"init": init.encode()})


def make_initiator_image(cache: Path, modules: Iterable[str], init: str) -> GuestImage:
    """Like `make_image`, with Debian's newest kernel and with nvme-cli.

    The kernel of Debian 12 has no DH-HMAC-CHAP. Delete the cache's folder `newest` to get later versions.
    """
    root = cache / "newest"
    if not root.exists():
        _unpack_newest(root)
    return _build(cache, root, modules, {"init": init.encode(), **_with_libraries(root, "usr/sbin/nvme")})


def _build(cache: Path, kernel_root: Path, modules: Iterable[str], own: Mapping[str, bytes]) -> GuestImage:
    busybox = _find(_unpacked(cache, "busybox-static"), "busybox")
    release = next((path.name for path in _modules_root(kernel_root).iterdir()), "")
    kernel = _boot_file(cache / f"vmlinuz-{release}.elf", next(kernel_root.rglob("vmlinuz*")))
    files = {"bin/busybox": busybox.read_bytes(), **own}
    order = []
    for name, content in _with_dependencies(_modules_root(kernel_root) / release, modules):
        files[f"modules/{name}.ko"] = content
        order.append(f"/modules/{name}.ko\n")
    files["modules/order"] = "".join(order).encode()
    archive = _cpio(files)
    initrd = cache / f"initrd-{hashlib.sha256(archive).hexdigest()[:16]}.gz"
    if not initrd.exists():
        _write(initrd, gzip.compress(archive, 1))
    return GuestImage(release, kernel, initrd)


def _run(command: list[str], cwd: Path | None = None) -> str:
    """Return a command's stdout, or raise LabError with the end of its stderr."""
    try:
        result = subprocess.run(
            command, cwd=cwd, capture_output=True, text=True, timeout=DOWNLOAD_SECONDS, check=False
        )
    except FileNotFoundError as missing:
        raise LabError(f"there is no {command[0]}: the lab needs Debian's package tools") from missing
    except subprocess.TimeoutExpired as late:
        raise LabError(f"{' '.join(command)} took longer than {DOWNLOAD_SECONDS} s") from late
    if result.returncode != 0:
        raise LabError(f"{' '.join(command)} failed: {result.stderr.strip()[-400:]}")
    return result.stdout


def _kernel_package(*apt_options: str) -> str:
    """Resolve the linux-image-amd64 metapackage."""
    listing = _run(["apt-cache", *apt_options, "depends", "linux-image-amd64"])
    found = re.search(r"Depends: (linux-image-\d\S*)", listing)
    if found is None:
        raise LabError("apt cannot find linux-image-amd64: run apt-get update (as root) and try again")
    return found.group(1)


def _unpacked(cache: Path, package: str) -> Path:
    """Download and extract a package unless it is cached, and return its directory."""
    root = cache / package
    if root.exists():
        return root
    print(f"lab: downloading {package}", flush=True)
    new = cache / f"{package}.new"
    shutil.rmtree(new, ignore_errors=True)
    (new / "deb").mkdir(parents=True)
    # As root, apt may print a harmless warning about its sandbox user.
    _run(["apt-get", "download", package], cwd=new / "deb")
    for archive in (new / "deb").glob("*.deb"):
        _run(["dpkg-deb", "-x", str(archive), str(new)])
    shutil.rmtree(new / "deb")
    new.rename(root)
    return root


def _unpack_newest(root: Path) -> None:
    """Extract the kernel and nvme-cli from apt's mirror. apt gets private sources, lists and cache."""
    print("lab: downloading Debian's newest kernel and nvme-cli", flush=True)
    root.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=root.parent) as folder:
        work = Path(folder)
        mirror = _debian_mirror()
        sources = (f"deb [signed-by={KEYRING}] {mirror} {suite} main\n" for suite in ("sid", "experimental"))
        (work / "sources.list").write_text("".join(sources))
        (work / "status").touch()  # nothing is installed, so that apt fetches every library
        for name in ("lists", "archives"):
            (work / name / "partial").mkdir(parents=True)
        settings = {
            "Dir::Etc::sourcelist": work / "sources.list",
            "Dir::Etc::sourceparts": os.devnull,
            "Dir::State::lists": work / "lists",
            "Dir::State::status": work / "status",
            "Dir::Cache": work,
            "APT::Sandbox::User": "root",
        }
        options = [f"--option={key}={value}" for key, value in settings.items()]
        _run(["apt-get", *options, "update", "--error-on=any"])
        _run(
            [
                "apt-get",
                *options,
                "install",
                "--yes",
                "--download-only",
                "--no-install-recommends",
                "nvme-cli",
            ]
        )
        options.append("--target-release=experimental")  # falls back to sid for what it lacks
        release = _kernel_package(*options).removeprefix("linux-image-")
        packages = (f"linux-binary-{release}", f"linux-modules-{release}")
        _run(["apt-get", *options, "download", *packages], cwd=work / "archives")
        for archive in (work / "archives").glob("*.deb"):
            _run(["dpkg-deb", "-x", str(archive), str(work / "root")])
        (work / "root").rename(root)


def _debian_mirror() -> str:
    listing = _run(["apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI) $(COMPONENT)"])
    for line in listing.splitlines():
        mirror, _, component = line.partition(" ")
        if component == "main" and "security" not in mirror:
            return mirror
    raise LabError("apt has no source with Debian's component main: add one to /etc/apt/sources.list")


def _with_libraries(root: Path, program: str) -> dict[str, bytes]:
    """Return a program under `root` and the libraries that it loads, by their paths in the guest."""
    loader = root / LIBRARIES / LOADER
    listing = _run([str(loader), "--library-path", str(loader.parent), "--list", str(root / program)])
    files = {program: (root / program).read_bytes(), f"lib64/{LOADER}": loader.read_bytes()}
    for library in map(Path, re.findall(r"=> (/.+) \(0x", listing)):
        files[f"{LIBRARIES}/{library.name}"] = library.read_bytes()
    return files


def _find(root: Path, name: str) -> Path:
    for path in root.rglob(name):
        if path.is_file() and not path.is_symlink() and os.access(path, os.X_OK):
            return path
    raise LabError(f"there is no {name} in {root}: delete that folder and try again")


def _modules_root(kernel_root: Path) -> Path:
    for place in ("lib/modules", "usr/lib/modules"):
        if (kernel_root / place).is_dir():
            return kernel_root / place
    raise LabError(f"there are no modules in {kernel_root}: delete that folder and try again")


def _boot_file(bare: Path, packed: Path) -> Path:
    """Extract the ELF kernel from vmlinuz to `bare`, because decompression is slow under emulation."""
    if bare.exists():
        return bare
    content = packed.read_bytes()
    at = content.find(XZ_MAGIC)
    while at >= 0:
        try:
            kernel = lzma.LZMADecompressor().decompress(content[at:])
        except lzma.LZMAError:
            kernel = b""
        if kernel.startswith(ELF_MAGIC):
            _write(bare, kernel)
            return bare
        at = content.find(XZ_MAGIC, at + 1)
    return packed


def _with_dependencies(tree: Path, wanted: Iterable[str]) -> list[tuple[str, bytes]]:
    """Return (name, content) of the modules and their dependencies, in load order."""
    paths = {_module_name(path): path for path in tree.rglob("*.ko*")}
    order: dict[str, bytes] = {}

    def add(name: str) -> None:
        if name in order:
            return
        if name not in paths:
            raise LabError(f"kernel {tree.name} has no module {name}")
        content = _module_bytes(paths[name])
        found = re.search(rb"\0depends=([^\0]*)\0", content)
        for dependency in (found.group(1).decode() if found else "").split(","):
            if dependency:
                add(dependency.replace("-", "_"))
        order[name] = content

    for name in wanted:
        add(name)
    return list(order.items())


def _module_name(path: Path) -> str:
    return path.name.split(".ko")[0].replace("-", "_")


def _module_bytes(path: Path) -> bytes:
    content = path.read_bytes()
    return lzma.decompress(content) if path.suffix == ".xz" else content


def _cpio(files: dict[str, bytes]) -> bytes:
    """Build a "newc" cpio archive, including parent directories."""
    folders = sorted({str(parent) for name in files for parent in Path(name).parents} - {"."})
    entries = [(folder, DIRECTORY, b"") for folder in folders]
    entries += [(name, REGULAR, content) for name, content in files.items()]
    parts = []
    for inode, (name, mode, content) in enumerate([*entries, ("TRAILER!!!", 0, b"")], start=1):
        fields = (inode, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0)
        parts += [_padded(b"070701" + b"".join(b"%08x" % field for field in fields) + name.encode() + b"\0")]
        parts += [_padded(content)]
    return b"".join(parts)


def _padded(content: bytes) -> bytes:
    return content + bytes(-len(content) % 4)


def _write(path: Path, content: bytes) -> None:
    """Write a file atomically."""
    new = path.with_suffix(".new")
    new.write_bytes(content)
    new.rename(path)
