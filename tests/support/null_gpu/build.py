"""Builds the stand-ins for NVIDIA's libraries: python build.py SITE_PACKAGES OUTPUT.

libnull_gpu.so exports every function of NVIDIA's that the wheels in SITE_PACKAGES use. A function that
`native/` does not define returns 0, which means success in all of these libraries. Each of NVIDIA's libraries
is replaced by an empty library that depends on libnull_gpu.so.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

_LIBRARIES = (
    "libcublas.so.13",
    "libcublasLt.so.13",
    "libcuda.so.1",
    "libcudart.so.13",
    "libcudnn.so.9",
    "libcufft.so.12",
    "libcufile.so.0",
    "libcupti.so.13",
    "libcurand.so.10",
    "libcusolver.so.12",
    "libcusparse.so.12",
    "libcusparseLt.so.0",
    "libnccl.so.2",
    "libnvidia-ml.so.1",
    "libnvrtc.so.13",
    "libnvshmem_host.so.3",
)
# The loader requires a library to declare its symbols' version. Most libraries use their own file name.
_SYMBOL_VERSIONS = {"libnvidia-ml.so.1": "NVML", "libnvshmem_host.so.3": "NVSHMEM"}
_FUNCTION = re.compile(
    r"\b(?:_*cuda[A-Z]|cu[A-Z]|cu(?:blas|dnn|fft|pti|rand|solver|sparse)|nccl|nvml|nvrtc|nvshmem)\w+",
    re.ASCII,
)
_INCLUDE = "triton/backends/nvidia/include"
# No symbol table lists the functions that are looked up at run time. These files contain their names.
_RUNTIME_LOOKUPS = (
    f"{_INCLUDE}/cuda.h",  # Triton compiles a module against this header.
    "torch/lib/libc10_cuda.so",
    "vllm/distributed/device_communicators/cuda_wrapper.py",
    "vllm/distributed/device_communicators/pynccl_wrapper.py",
    "vllm/third_party/pynvml.py",
    "vllm/utils/vmm_driver.py",
)


def _used_functions(site: Path) -> set[str]:
    binaries = [*site.glob("torch/lib/*.so"), *site.glob("vllm/**/*.so")]
    texts = [subprocess.check_output(["nm", "--dynamic", "--undefined-only", *binaries], text=True)]
    texts += [(site / name).read_text("latin-1") for name in _RUNTIME_LOOKUPS]
    return {name for text in texts for name in _FUNCTION.findall(text)}


def _link(library: Path, *arguments: str | Path) -> None:
    compiler = os.environ.get("CXX", "g++")
    flags = ["-std=c++20", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC"]
    subprocess.run([compiler, *flags, f"-Wl,-soname,{library.name}", *arguments, "-o", library], check=True)


def build(site: Path, output: Path, scratch: Path) -> None:
    # The definitions in native/ override these weak ones.
    defaults = scratch / "defaults.cpp"
    template = 'extern "C" [[gnu::weak]] long {}() {{ return 0; }}\n'
    defaults.write_text("".join(map(template.format, sorted(_used_functions(site)))))
    sources = sorted(Path(__file__).with_name("native").glob("*.cpp"))
    implementation = output / "libnull_gpu.so"
    _link(implementation, "-isystem", site / _INCLUDE, *sources, defaults, "-ldl")

    versions = scratch / "versions"
    for name in _LIBRARIES:
        versions.write_text(f"{_SYMBOL_VERSIONS.get(name, name)} {{ }};")
        options = f"-Wl,--version-script={versions},-rpath,$ORIGIN,--no-as-needed"
        _link(output / name, options, implementation)


if __name__ == "__main__":
    site_packages, output_folder = map(Path, sys.argv[1:])
    output_folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch_folder:
        build(site_packages, output_folder, Path(scratch_folder))
