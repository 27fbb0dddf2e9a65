"""Packs vLLM's official CUDA build and akv's wheels for a Hopper host without a network.

Usage: python -m tools.gpu_pack DIST OUTPUT. `tools/gpu` unpacks the result.

The host supplies Python, PyTorch and the common libraries. vLLM's extensions use PyTorch's stable ABI, so
they also load into an older PyTorch than vLLM asks for. docs/internals/testing.md lists what is left out.
"""

from __future__ import annotations

import hashlib
import re
import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from compression import zstd

_TOOLS = Path(__file__).resolve().parent
_PACKAGES = _TOOLS / "gpu-pack.txt"
_LOCK = _TOOLS / "vllm.lock"
_ENGINE_SETUP = _TOOLS / "setup-engines"
_HOST_PYTHON = "3.12"
_HOPPER = 90
# With the project's tracked files, the pack then fits into an upload of 64 MiB.
_MAX_BYTES = 50 << 20

_UNUSED_FILES = (
    "bin",
    "mistral_common/data/*",
    "openai_harmony/*.so",
    "pycountry/locales",
    "vllm/_deepselect_C.abi3.so",
    "vllm/entrypoints/serve/instrumentator/static/*.js",
    "vllm/third_party/deep_gemm",
    "vllm/third_party/fmha_sm100",
    "vllm/vllm-rs",
    "vllm/vllm_flash_attn/_vllm_fa2_C.abi3.so",
    "vllm/vllm_flash_attn/cute",
)
# These patterns match mangled names.
_UNUSED_KERNELS = (
    rb"marlin|machete|w4a8",  # Quantized weights.
    rb"fp32_router_gemm|minimax_m3|inkling2|muse_spark|hy_v4",  # Kernels of single architectures.
    rb"FlashAttnFwdSm90\w{0,200}half_t",  # Attention in float16.
    rb"FlashAttnFwdSm90\w{0,200}Li(64|96|192)ENS_",  # Attention with these sizes of a value's head.
    rb"FlashAttnFwdSm90\w{0,200}Li256ENS_12float_e4m3",  # Attention in FP8 with heads of 256.
)
_UNUSED_KERNEL = re.compile(b"|".join(_UNUSED_KERNELS))

# vLLM imports these large modules at start, but calls them only for structured output and gpt-oss's chats.
_UNUSED_MODULES = {
    "llguidance": ["hf", "torch"],
    "openai_harmony/openai_harmony": [],
    "xgrammar": ["openai_tool_call_schema", "structural_tag"],
}
_PLACEHOLDER = """\
import sys
from unittest.mock import MagicMock

for name in [__name__, *(f"{{__name__}}.{{child}}" for child in {submodules})]:
    sys.modules[name] = MagicMock(__path__=[], __spec__=__spec__)
"""

# A fat binary is a header and a list of images, each with a header of its own.
_FATBIN_MAGIC = 0xBA55ED50
_FATBIN_ALIGNMENT = 8
_FATBIN_HEADER = struct.Struct("<I2xHQ")  # Magic, bytes of the header, bytes of the images.
_IMAGE_HEADER = struct.Struct(
    "<H2xIQI8xI"
)  # Kind, bytes of the header, padded and exact bytes, architecture.
_MACHINE_CODE = 2


def _fat_binaries(section: memoryview) -> Iterator[memoryview]:
    """Yield the list of images of each fat binary in the section .nv_fatbin."""
    while len(section) >= _FATBIN_HEADER.size:
        magic, header_bytes, image_bytes = _FATBIN_HEADER.unpack_from(section)
        if magic == _FATBIN_MAGIC:
            yield section[header_bytes : header_bytes + image_bytes]
            section = section[header_bytes + image_bytes :]
        else:
            section = section[_FATBIN_ALIGNMENT:]


def _clear_unused_images(images: memoryview) -> None:
    while images:
        kind, header_bytes, padded_bytes, exact_bytes, architecture = _IMAGE_HEADER.unpack_from(images)
        image = images[header_bytes : header_bytes + padded_bytes]
        runs_on_hopper = kind == _MACHINE_CODE and architecture == _HOPPER
        if not runs_on_hopper or _has_unused_kernel(zstd.decompress(image[:exact_bytes])):
            image[:] = bytes(padded_bytes)
        images = images[header_bytes + padded_bytes :]


def _has_unused_kernel(image: bytes) -> bool:
    return any(map(_UNUSED_KERNEL.search, re.findall(rb"\.text\._Z\w+", image)))


def _shrink_library(library: Path) -> None:
    """Replace unused images by zeros, which compress. CUDA reads an image only to launch its kernels."""
    subprocess.run(["strip", library], check=True)
    sections = subprocess.check_output(["readelf", "--wide", "--sections", library], text=True)
    if found := re.search(r"\.nv_fatbin +PROGBITS +\w+ (?P<offset>\w+) (?P<size>\w+)", sections):
        content = bytearray(library.read_bytes())
        section = memoryview(content)[int(found["offset"], 16) :][: int(found["size"], 16)]
        for images in _fat_binaries(section):
            _clear_unused_images(images)
        library.write_bytes(content)


def _requirements() -> list[str]:
    """Return the pinned vLLM, and the pack's other packages with their locked versions."""

    def read(path: Path) -> list[str]:
        return [line for line in path.read_text().splitlines() if line and not line.startswith("#")]

    locked = {line.partition("==")[0]: line for line in read(_LOCK)}
    (vllm_version,) = re.findall(r"(?m)^vllm_version=(.+)", _ENGINE_SETUP.read_text())
    return [f"vllm=={vllm_version}", *(line if "==" in line else locked[line] for line in read(_PACKAGES))]


def _install(requirements: list[str], site: Path) -> None:
    options = ["--no-deps", "--only-binary=:all:", "--link-mode=copy", f"--python-version={_HOST_PYTHON}"]
    command = [str(_TOOLS / "uv"), "pip", "install", "--quiet", *options, f"--target={site}", *requirements]
    subprocess.run(command, check=True)
    unused = [path for pattern in _UNUSED_FILES for path in site.glob(pattern)]
    subprocess.run(["rm", "-r", *unused], check=True)
    for module, submodules in _UNUSED_MODULES.items():
        (site / f"{module}.py").write_text(_PLACEHOLDER.format(submodules=submodules))
    # PyTorch 2.11 lacks this argument of `split_module`. Its compiler adds the tuple by itself.
    backends = site / "vllm/compilation/backends.py"
    backends.write_text(backends.read_text().replace("tuple_return=True,", ""))
    for library in (*site.glob("vllm/**/*.so"), *site.glob("cryptography/**/*.so")):
        _shrink_library(library)


def _pack_engine(output: Path) -> None:
    """Write the archive of vLLM and its libraries, unless an archive of the same inputs exists."""
    requirements = _requirements()
    digest = hashlib.sha256(repr(requirements).encode() + Path(__file__).read_bytes()).hexdigest()
    archive = output / f"engine-{digest[:12]}.tar.xz"
    if archive.exists():
        return
    for earlier in output.glob("engine-*"):
        earlier.unlink()
    with tempfile.TemporaryDirectory(dir=output.parent) as scratch:
        site = Path(scratch, "site")
        print("gpu-pack: downloading vLLM, and removing the kernels that no test needs", flush=True)
        _install(requirements, site)
        print("gpu-pack: compressing, which takes a few minutes", flush=True)
        partial = Path(scratch, archive.name)
        subprocess.run(["tar", "-I", "xz -7 -T0", "--sort=name", "-cf", partial, "-C", site, "."], check=True)
        partial.rename(archive)


def main(dist: Path, output: Path) -> None:
    output.mkdir(parents=True, exist_ok=True)
    _pack_engine(output)
    for earlier in output.glob("*.whl"):
        earlier.unlink()
    for wheel in dist.glob("akv_*.whl"):
        shutil.copy(wheel, output)
    (output / "python").write_text(_HOST_PYTHON)
    (output / "commit").write_text(
        subprocess.check_output(["git", "describe", "--always", "--dirty"], text=True)
    )
    size = sum(path.stat().st_size for path in output.iterdir())
    if size > _MAX_BYTES:
        sys.exit(f"gpu-pack: {size >> 20} MiB exceed {_MAX_BYTES >> 20} MiB; leave out more in {__file__}")
    print(f"gpu-pack: wrote {output}, {size / 2**20:.1f} MiB")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
