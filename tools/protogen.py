"""Generate the protobuf and gRPC modules, with type stubs where mypy-protobuf is installed.

Usage: protogen.py SOURCE_ROOT OUTPUT_DIR

Everything generated is in the package `akv`: `akv.v1` from protos/akv/v1, and `akv.etcd` from the subset of
etcd's API that controlplane/etcd owns. Only controlplane/etcd may import `akv.etcd`.
"""

import importlib.util
import os
import re
import sys
import tomllib
from pathlib import Path

from grpc_tools import protoc


def lower_bound(root: Path, package: str) -> tuple[str, ...]:
    """Return the three numbers of the oldest version of `package` that pyproject.toml accepts."""
    requirements = tomllib.loads((root / "pyproject.toml").read_text())["project"]["dependencies"]
    (version,) = (line.partition(">=")[2] for line in requirements if line.startswith(f"{package}>="))
    return tuple(f"{version}.0.0".split(".")[:3])


def accept_older_runtimes(root: Path, out: Path) -> None:
    """Make the modules' version checks require the lower bounds of pyproject.toml.

    A generated module refuses a runtime that is older than its generator, such as the protobuf 6 to which
    vLLM 0.26 is limited. Apart from these numbers, the generators of the lower bounds write equivalent code,
    which tests/e2e/deploy/test_dependencies.py checks.
    """
    protobuf = ", ".join(lower_bound(root, "protobuf"))
    grpcio = ".".join(lower_bound(root, "grpcio"))
    for module in out.glob("akv/*/*_pb2*.py"):
        code = module.read_text()
        code = re.sub(r"(Domain\.PUBLIC,\s+)\d+,\s+\d+,\s+\d+", rf"\g<1>{protobuf}", code)
        code = re.sub(r"(GRPC_GENERATED_VERSION = ')[^']+", rf"\g<1>{grpcio}", code)
        module.write_text(code)


def generate(root: Path, out: Path) -> int:
    """Write akv/v1/*_pb2*.py and akv/etcd/etcd_pb2*.py below `out`; returns protoc's exit code."""
    out.mkdir(parents=True, exist_ok=True)
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ.get('PATH', '')}"
    include = Path(str(protoc.__file__)).parent / "_proto"
    outputs = [f"--python_out={out}", f"--grpc_python_out={out}"]
    if importlib.util.find_spec("mypy_protobuf") is not None:
        outputs += [f"--mypy_out=quiet:{out}", f"--mypy_grpc_out=quiet:{out}"]
    sources = [f"-I{root / 'protos'}", f"-Iakv/etcd={root / 'controlplane/etcd'}", f"-I{include}"]
    api_protos = [
        str(file.relative_to(root / "protos")) for file in sorted((root / "protos/akv/v1").glob("*.proto"))
    ]
    code = int(protoc.main(["protoc", *sources, *outputs, *api_protos, "akv/etcd/etcd.proto"]))
    if code:
        return code
    accept_older_runtimes(root, out)
    for package in ("akv/v1", "akv/etcd"):
        (out / package / "__init__.py").touch()
    return 0


if __name__ == "__main__":
    sys.exit(generate(Path(sys.argv[1]), Path(sys.argv[2])))
