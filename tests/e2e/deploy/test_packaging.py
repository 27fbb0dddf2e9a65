"""A release installs into clean environments and works without the source tree.

AKV_TEST_DIST names the output of `make dist`. Without it, the tests build that of `make dist-host`, which
reuses the objects of the development build.
"""

import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from controlplane.base.programs import NATIVE_PROGRAMS
from tests.support.akv_command import START_TIMEOUT, processes_using
from tests.support.containerfile import copy_sources
from tests.support.paths import REPO_ROOT, copy_working_tree
from tests.support.procs import START, Program, wait_until
from tests.support.stand_in_engine import install_stand_in
from tools.pack_build import pack

PYPROJECT = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]
VERSION = PROJECT["version"]
COMMIT = subprocess.check_output([REPO_ROOT / "integration/commit.sh"], text=True).strip()
COMMANDS = sorted(PROJECT["scripts"])
MANYLINUX_DIST = os.environ.get("AKV_TEST_DIST")
MACHINE = platform.machine()
PYTHON_TAG = f"cp3{sys.version_info.minor}"
AKV_TAGS = "cp311-abi3-manylinux_2_28" if MANYLINUX_DIST else f"{PYTHON_TAG}-{PYTHON_TAG}-linux"
AKV_WHEEL = f"akv_server-{VERSION}-{AKV_TAGS}_{MACHINE}.whl"
CHART = f"akv-{VERSION}.tgz"
TOOLS = Path(sys.executable).parent
SCENARIOS = REPO_ROOT / "tests/e2e/client/engine_scenarios.py"

pytestmark = pytest.mark.timeout(900)


def clean_environment() -> dict[str, str]:
    """Return the environment without references to this tree or its virtual environment."""
    dropped = {"PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV"}
    kept = {name: value for name, value in os.environ.items() if name not in dropped}
    path = [part for part in kept["PATH"].split(os.pathsep) if not Path(part).is_relative_to(REPO_ROOT)]
    return {**kept, "PATH": os.pathsep.join(path)}


def run(command: list[str | Path], folder: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = clean_environment() | variables
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=840, check=False
    )


def output_of(command: list[str | Path], folder: Path, **variables: str) -> str:
    result = run(command, folder, **variables)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def client_wheel(dist: Path) -> Path:
    (wheel,) = dist.glob(f"akv_client-{VERSION}-cp310-abi3-manylinux*_{MACHINE}.whl")
    return wheel


def pip_install(environment: Path, *arguments: str | Path, **variables: str) -> None:
    """Run this interpreter's pip against another virtual environment."""
    pip: list[str | Path] = [sys.executable, "-m", "pip", "--python", environment / "bin/python"]
    install = ["--disable-pip-version-check", "install", "-q", "--no-compile"]
    output_of([*pip, *install, *arguments], environment, **variables)


def assert_serves_an_engine(akv: list[str | Path], folder: Path, **variables: str) -> None:
    """Run `akv serve` and `akv run` with `folder` on PYTHONPATH, and store with the engine's client."""
    engine = install_stand_in(folder, "vllm", "0.36.0")
    paths = os.pathsep.join(filter(None, [str(folder), variables.get("PYTHONPATH")]))
    environment = clean_environment() | variables | {"PYTHONPATH": paths, "XDG_CACHE_HOME": str(folder)}
    with Program([*akv, "serve", "--dir", folder / "s", "--capacity", "64M"], env=environment) as server:
        advice = server.wait_line(" verify", START_TIMEOUT, after=START)
        # A launcher such as `uv run` has a PATH of its own, for which the advice holds.
        printed_akv = [*akv[:-1], *shlex.split(advice)[:-1]]
        version = output_of([*akv, "--version"], folder, **environment)
        assert output_of([*printed_akv, "--version"], folder, **environment) == version
        output = output_of([*akv, "run", "--dir", folder / "s", engine, "serve", "M"], folder, **environment)
        report = json.loads(output)
        assert report["plugins"] == ["akv_client.plugins:observe_vllm"]
        client = str(Path(report["client"]).parents[1])
        output_of([sys.executable, "-S", SCENARIOS, "installed", report["socket"]], folder, PYTHONPATH=client)
        server.stop()


@pytest.fixture(scope="module")
def tools_path() -> str:
    """The PATH that `make dist-host` sets."""
    output_of([REPO_ROOT / "tools/setup-k8s", "helm"], REPO_ROOT)
    return f"{TOOLS}:{clean_environment()['PATH']}:{REPO_ROOT / 'build/k8s/bin'}"


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory, tools_path: str) -> Path:
    """A release built from the files that deploy/Containerfile copies, with only the declared build tools."""
    if MANYLINUX_DIST:
        return REPO_ROOT / MANYLINUX_DIST
    home = tmp_path_factory.mktemp("release")
    sources = home / "sources"
    copy_sources(sources)
    for name in ("tools/dist", "tools/source-digest"):
        shutil.copy(REPO_ROOT / name, sources / name)
    shutil.copytree(REPO_ROOT / "deploy", sources / "deploy", dirs_exist_ok=True)
    venv.create(sources / ".venv")
    client = tomllib.loads((sources / "integration/pyproject.toml").read_text())
    pip_install(
        sources / ".venv", *PYPROJECT["build-system"]["requires"], *client["build-system"]["requires"]
    )
    output_of([sources / "tools/dist", "--host"], sources, PATH=tools_path, AKV_COMMIT=COMMIT)
    shutil.move(sources / "dist", home)
    shutil.rmtree(sources)
    return home / "dist"


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory, dist: Path) -> Path:
    """The bin folder of a virtual environment with both wheels."""
    environment = tmp_path_factory.mktemp("venv")
    venv.create(environment)
    offline: list[str | Path] = ["--no-index", "--find-links", dist / "wheels"]
    pip_install(environment, *offline, dist / AKV_WHEEL, client_wheel(dist))
    return environment / "bin"


@pytest.fixture
def gateway_socket(installed: Path, short_path: Path) -> Iterator[Path]:
    """The socket of a server that runs only installed programs."""
    options: list[str | Path] = ["--dir", short_path, "--capacity", "64M"]
    with Program(
        ["env", "--chdir", short_path, installed / "akv", "serve", *options], env=clean_environment()
    ) as server:
        server.wait_line("Ready", START_TIMEOUT, after=START)
        yield short_path / "gateway.sock"


def test_checksums_cover_the_release(dist: Path) -> None:
    installer = {"deploy", "etcd", "wheels", "requirements.txt", "SOURCE", "SHA256SUMS"}
    assert {path.name for path in dist.iterdir()} == {AKV_WHEEL, client_wheel(dist).name, CHART, *installer}
    files = {str(path.relative_to(dist)) for path in dist.rglob("*") if path.is_file()} - {"SHA256SUMS"}
    checked = output_of(["sha256sum", "--check", "--strict", "SHA256SUMS"], dist, LC_ALL="C")
    assert set(checked.splitlines()) == {f"{name}: OK" for name in files}


@pytest.mark.parametrize("name", ["install-akv.sh", "install-awide-cluster.sh"])
def test_release_has_both_names_of_the_installer(dist: Path, name: str) -> None:
    assert output_of([dist / "deploy" / name, "--help"], dist).startswith(f"Usage: {name} ")


def test_packed_development_build_has_the_files_of_the_wheels(dist: Path, tmp_path: Path) -> None:
    def names(folder: Path) -> set[str]:
        found = (name for wheel in folder.glob("*.whl") for name in zipfile.ZipFile(wheel).namelist())
        # Ignore the names that depend on the ABI, the packing tool and the bundled libraries.
        return {name for name in found if not re.search(r"\.so$|/$|\.dist-info/|^akv_server\.libs/", name)}

    pack(tmp_path)
    assert names(tmp_path) == names(dist)


def test_chart_package_renders_like_its_source(dist: Path, tools_path: str) -> None:
    def helm(*arguments: str | Path) -> str:
        return output_of(["helm", *arguments], dist, PATH=tools_path)

    metadata = yaml.safe_load(helm("show", "chart", CHART))
    assert (metadata["version"], metadata["appVersion"]) == (VERSION, VERSION)
    source = REPO_ROOT / "deploy/helm/akv"
    values = ["--set", "engine.enabled=false,cluster.hosts={192.0.2.10},cluster.tlsSecret=tls"]
    rendered = helm("template", "release", CHART, *values)
    assert f"/akv:{VERSION}" in rendered
    assert rendered == helm("template", "release", source, *values)


def test_clients_store_and_load_through_the_installed_gateway(
    dist: Path, installed: Path, gateway_socket: Path, tmp_path: Path
) -> None:
    output_of([installed / "python", SCENARIOS, "installed", gateway_socket], tmp_path)

    glibc_minors = re.findall(r"manylinux_2_(\d+)", client_wheel(dist).name)
    assert min(map(int, glibc_minors)) <= 28
    # The oldest Python and glibc that the wheel's tag promises, and a libstdc++ of that time.
    oldest = REPO_ROOT / "build/oldest-python"
    packages = ["python=3.10", f"sysroot_linux-{MACHINE.removeprefix('x86_')}=2.28", "libstdcxx-ng=9.5"]
    output_of([REPO_ROOT / "tools/conda-env", oldest, *packages], REPO_ROOT)
    site = tmp_path / "site"
    pip_install(oldest, "--no-index", "--target", site, client_wheel(dist))
    for name in ("_native.abi3.so", "_native.pyi", "py.typed", "vllm/__init__.py"):
        assert (site / "akv_client" / name).exists()
    glibc = oldest / f"{MACHINE}-conda-linux-gnu/sysroot/lib64"
    loader = next(glibc.glob("ld-linux-*"))
    libraries = f"{glibc}:{oldest / 'lib'}"
    python: list[str | Path] = [loader, "--library-path", libraries, oldest / "bin/python"]
    script = "import os; print(os.confstr('CS_GNU_LIBC_VERSION'))"
    assert output_of([*python, "-c", script], tmp_path) == "glibc 2.28\n"
    # -S hides site-packages, which leaves only the standard library.
    output_of([*python, "-S", SCENARIOS, "installed", gateway_socket], tmp_path, PYTHONPATH=str(site))


@pytest.mark.parametrize("name", COMMANDS)
def test_command_has_help_and_version(installed: Path, name: str) -> None:
    usage = run([installed / name, "--help"], installed.parent)
    assert usage.returncode == 0, usage.stderr
    # Newer releases of CLI11 print the synopsis without a heading.
    assert "usage" in usage.stdout.lower() or f"{name} [OPTIONS]" in usage.stdout
    assert len(usage.stdout.splitlines()) > 3
    version = run([installed / name, "--version"], installed.parent)
    assert version.returncode == 0, version.stderr
    assert version.stdout.startswith(f"{name} {VERSION} (commit {COMMIT})")


def test_client_reports_its_commit(installed: Path) -> None:
    output = output_of([installed / "python", "-m", "akv_client", "--version"], installed.parent)
    assert output == f"akv-client {VERSION} (commit {COMMIT})\n"


def test_wheel_contains_native_module_and_protos(installed: Path) -> None:
    script = "import dataplane._native, akv.v1.plan_pb2, akv.etcd.etcd_pb2; print(dataplane._native.__file__)"
    result = run([installed / "python", "-c", script], installed.parent)
    assert result.returncode == 0, result.stderr
    assert str(installed.parent) in result.stdout


def test_only_rdma_needs_the_rdma_libraries(installed: Path, tmp_path: Path) -> None:
    # The loader gives up at these empty files, before it finds the host's libraries.
    for name in ("libibverbs.so.1", "librdmacm.so.1"):
        (tmp_path / name).touch()
    broken = {"LD_LIBRARY_PATH": str(tmp_path)}
    output_of([installed / "akv-softcard", "--version"], tmp_path, **broken)
    options = ["--transport", "rdma", "--traddr", "127.0.0.1", "--nqn", "nqn.2024-01.io.example:card"]
    result = run([installed / "akv-nvme", "identify", *options], tmp_path, **broken)
    assert result.returncode == 3
    assert "install librdmacm1" in result.stderr


def test_client_imports_no_server_dependencies(installed: Path) -> None:
    script = "import sys, akv_client; print(*sys.modules)"
    result = run([installed / "python", "-c", script], installed.parent)
    assert (result.returncode, result.stderr) == (0, "")
    loaded = {name.split(".")[0] for name in result.stdout.split()}
    assert (
        loaded & {"akv", "aiohttp", "controlplane", "google", "grpc", "numpy", "pydantic", "torch"} == set()
    )


def test_wheel_contains_only_product_packages(installed: Path) -> None:
    script = (
        "import importlib.metadata as m; print(*(f for f in m.files('akv-server') if '..' not in f.parts))"
    )
    result = run([installed / "python", "-c", script], installed.parent)
    folders = {Path(name).parts[0] for name in result.stdout.split() if ".dist-info" not in name}
    bundled = {"akv_server.libs"} if MANYLINUX_DIST else set()
    assert folders == {"00-akv-bytecode.pth", "akv", "clustercli", "controlplane", "dataplane", *bundled}


@pytest.mark.skipif(not MANYLINUX_DIST, reason="only the manylinux wheel bundles libraries")
def test_wheel_bundles_openssl_with_its_license(dist: Path) -> None:
    names = "\n".join(zipfile.ZipFile(dist / AKV_WHEEL).namelist())
    assert set(re.findall(r"akv_server\.libs/(libssl|libcrypto)-", names)) == {"libssl", "libcrypto"}
    assert re.search(r"\.dist-info/licenses/bundled/openssl-3\.6\..*/LICENSE", names)


@pytest.mark.root
def test_root_leaves_no_file_in_a_users_environment(dist: Path, tmp_path: Path) -> None:
    venv.create(tmp_path, symlinks=True)
    pip_install(tmp_path, "--no-index", "--no-deps", dist / AKV_WHEEL)
    output_of(["chown", "--recursive", "--no-dereference", "nobody", tmp_path], tmp_path)
    output_of([tmp_path / "bin/python", "-c", "import akv.cli"], tmp_path, PYTHONDONTWRITEBYTECODE="")
    assert output_of(["find", tmp_path, "-user", "root"], tmp_path) == ""


def test_only_the_server_depends_on_the_other_distribution(installed: Path) -> None:
    script = "from importlib.metadata import requires as r; print(r('akv-client')); print(r('akv-server'))"
    client, server = run([installed / "python", "-c", script], installed.parent).stdout.splitlines()
    assert client == "None"
    assert "akv-client~=" in server


@pytest.mark.parametrize("version", ["3.11", "3.14", "3.15"] if MANYLINUX_DIST else [None])
def test_uv_tool_serves_and_runs_an_engine_beside_a_users_modules(
    dist: Path, version: str | None, tmp_path: Path, short_path: Path
) -> None:
    python = Path(sys.executable)
    if version:
        prefix = REPO_ROOT / f"build/portability/{version}"
        output_of([REPO_ROOT / "tools/conda-env", prefix, f"python={version}"], REPO_ROOT)
        python = prefix / "bin/python"
    programs = tmp_path / "bin"
    install: list[str | Path] = [
        TOOLS / "uv",
        "tool",
        "install",
        dist / AKV_WHEEL,
        "--with",
        client_wheel(dist),
    ]
    install += ["--python", python, "--no-index", "--find-links", dist / "wheels"]
    output_of(install, tmp_path, UV_TOOL_DIR=str(tmp_path / "tools"), UV_TOOL_BIN_DIR=str(programs))
    assert {path.name for path in programs.iterdir()} == set(COMMANDS)

    for name in ("cli", "fleet", "server"):
        (short_path / f"{name}.py").write_text("raise SystemExit('imported the module of the user')")
    assert_serves_an_engine([programs / "akv"], short_path)
    output_of([programs / "clustercli", "fleet", "--help"], tmp_path, PYTHONPATH=str(short_path))


@pytest.mark.parametrize("scheme", ["user", "target", "prefix", "system site packages"])
def test_every_scheme_of_pip_serves_an_engine_without_its_commands_on_path(
    dist: Path, installed: Path, scheme: str, tmp_path: Path, short_path: Path
) -> None:
    # The environment allows --user, and is as foreign to akv's files as a system's Python is. To save time,
    # it borrows the dependencies, which come after the new installation on `sys.path`.
    environment = tmp_path / "venv"
    venv.create(environment, system_site_packages=True, symlinks=True)
    site = Path(sysconfig.get_path("platlib", "posix_prefix", {"platbase": "."}))
    dependencies = tmp_path / "dependencies"
    dependencies.mkdir()
    for path in (installed.parent / site).iterdir():
        if not path.name.startswith(("akv", "clustercli", "controlplane", "dataplane")):
            (dependencies / path.name).symlink_to(path)
    (environment / site / "dependencies.pth").write_text(str(dependencies))

    root = tmp_path / "root"
    options, variables = {
        "user": (["--user"], {"PYTHONUSERBASE": str(root)}),
        "target": ([f"--target={root}"], {"PYTHONPATH": str(root)}),
        "prefix": ([f"--prefix={root}"], {"PYTHONPATH": str(root / site)}),
        "system site packages": ([], {}),
    }[scheme]
    wheels = (dist / AKV_WHEEL, client_wheel(dist))
    pip_install(environment, "--no-index", "--no-deps", *options, *wheels, **variables)
    programs = (root if options else environment) / "bin"
    assert_serves_an_engine([programs / "akv"], short_path, **variables)
    for name in NATIVE_PROGRAMS:
        assert output_of([programs / name, "--version"], tmp_path, **variables).startswith(name)

    cache: list[str | Path] = ["--dir", short_path / "automatic", "--capacity", "64M"]
    engine: list[str | Path] = [short_path / "vllm", "serve", "M"]
    output_of(
        [programs / "akv", "run", *cache, *engine], tmp_path, XDG_CACHE_HOME=str(short_path), **variables
    )
    wait_until(lambda: not processes_using(short_path), "the automatic server to stop")


def test_error_names_the_missing_program(dist: Path, installed: Path, short_path: Path) -> None:
    site = short_path / "site"
    pip_install(installed.parent, "--no-index", "--no-deps", "--target", site, dist / AKV_WHEEL)
    program = site / "akv/libexec/akv-softcard"
    program.unlink()
    for name, *arguments in (["akv", "serve", f"--dir={short_path}/s", "--capacity=64M"], ["akv-softcard"]):
        result = run([site / "bin" / name, *arguments], short_path, PYTHONPATH=str(site))
        assert result.returncode != 0
        assert str(program) in result.stderr
        assert "Traceback" not in result.stderr


@pytest.mark.programs("git")
def test_uv_builds_a_clone_or_names_the_missing_packages(tmp_path: Path, short_path: Path) -> None:
    copy_working_tree(tmp_path)
    output_of(["git", "init", "--quiet"], tmp_path)
    output_of(["git", "add", "."], tmp_path)
    uv = TOOLS / "uv"
    failed = run([uv, "sync"], tmp_path, PKG_CONFIG_LIBDIR=str(short_path))
    assert failed.returncode != 0
    message = " ".join(failed.stderr.split())  # uv wraps the build's output.
    assert "missing: libsodium-dev, libisal-dev, liburing-dev" in message

    output_of([uv, "sync"], tmp_path)
    assert_serves_an_engine([uv, "run", "--project", tmp_path, "akv"], short_path / "sync")
    output_of([uv, "sync", "--frozen"], tmp_path)
    output_of([uv, "lock", "--check"], tmp_path)
    assert output_of(["git", "ls-files", "--modified", "--others", "--exclude-standard"], tmp_path) == ""

    shutil.rmtree(tmp_path / ".venv")
    output_of([uv, "venv"], tmp_path)
    output_of([uv, "pip", "install", "-e", ".", "-e", "./integration"], tmp_path)
    assert_serves_an_engine([tmp_path / ".venv/bin/akv"], short_path / "pip")
