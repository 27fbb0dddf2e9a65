"""Checks an engine's installation, and replaces this process with the engine."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from akv_client.attach.engines import (
    VLLM,
    AttachError,
    Engine,
    attach,
    find_engine,
    find_tenants_file,
    is_python,
    is_script,
    parse_option_words,
)
from akv_client.attach.folder import PROGRAM
from akv_client.compat.releases import check_release
from akv_client.connector_options import ConnectorOptions, read_secret_file
from akv_client.tenant_list import read_file

EXIT_REFUSED = 2
LLM_ARGUMENT = (
    'kv_transfer_config={"kv_connector": "OffloadingConnector", "kv_role": "kv_both", '
    '"kv_connector_module_path": "akv_client.vllm", "kv_connector_extra_config": {"hash_timeout": 60}}'
)
"""The argument with which a script attaches akv to vLLM's class `LLM`."""

_SUBPROCESS_TIMEOUT = 120
# Importing an engine takes many seconds, so only its metadata is read.
_VERSION_QUERY = """\
import sys
if sys.version_info < (3, 10):
    sys.exit("it is older than Python 3.10")
import akv_client, importlib.metadata
print(next((found.version for found in importlib.metadata.distributions(name=sys.argv[1])), ""))
"""
# The client has no dependencies, so YAML is parsed in a subprocess. The environments of both engines and of
# `akv` have PyYAML.
_YAML_TO_JSON = """\
import json, sys, yaml
try:
    with open(sys.argv[1], encoding="utf-8") as file:
        print(json.dumps(yaml.safe_load(file), default=str))
except OSError as error:
    sys.exit(error.strerror)
except UnicodeDecodeError:
    sys.exit("it is not UTF-8 text; save it as UTF-8")
except yaml.YAMLError as error:
    sys.exit(" ".join(str(error).replace(f' in "{file.name}",', " in").split()))
"""


def prepare_command(
    command: Sequence[str], options: Mapping[str, Any], python: Sequence[str] | None = None, version: str = ""
) -> list[str]:
    """Read the command's `--config` file, if any, and return the command with akv's flags. See `attach`.

    A script's command is returned unchanged, because the script passes `LLM_ARGUMENT` itself.

    Args:
        command: The engine's program and its arguments.
        options: The connector's options.
        python: The interpreter that parses the file. Defaults to this process's interpreter.
        version: The engine's release, if it is known.

    Raises:
        AttachError: As for `attach`, or the file cannot be read.
    """
    if is_script(command):
        if options:
            raise AttachError(
                "--option does not reach a script; add the options to its kv_transfer_config, under the key "
                "kv_connector_extra_config"
            )
        return list(command)
    find_engine(command)
    config = None
    if "--config" in command[:-1]:
        config = _read_config(Path(command[command.index("--config") + 1]), python or [sys.executable])
    return attach(command, options, config, version)


def _read_config(path: Path, python: Sequence[str]) -> dict[str, Any]:
    problem = f"cannot read the --config file {path}"
    try:
        parser = subprocess.run(
            [*python, "-c", _YAML_TO_JSON, path],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_SUBPROCESS_TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise AttachError(f"{problem}: {error.strerror if isinstance(error, OSError) else error}") from None
    if parser.returncode != 0:
        cause = parser.stderr.strip().rpartition("\n")[2]
        raise AttachError(f"{problem}: {cause}")
    config = json.loads(parser.stdout.splitlines()[-1]) or {}
    if not isinstance(config, dict):
        raise AttachError(f"{problem}; it must be a YAML mapping, with lines of KEY: VALUE")
    return config


@dataclass(frozen=True)
class Launch:
    """An engine's command that has passed akv's checks.

    Attributes:
        program: The path of the executable.
        command: The program's name and its arguments, including akv's flags.
        environment: The engine's environment variables.
        note: What akv has changed or the user must do, or None.
    """

    program: str
    command: Sequence[str]
    environment: dict[str, str]
    note: str | None

    def execute(self) -> NoReturn:
        """Replace this process with the engine, which then receives the signals and sets the exit status.

        Raises:
            AttachError: The program cannot be executed.
        """
        if self.note:
            print(f"akv: {self.note}", file=sys.stderr, flush=True)
        # Python ignores these signals. Restore the defaults, or they would stay ignored across exec.
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        try:
            os.execve(self.program, list(self.command), self.environment)  # noqa: S606
        except OSError as error:
            raise AttachError(f"cannot run {self.program}: {error.strerror}; reinstall it") from None


def check_launch(command: Sequence[str], options: Mapping[str, Any], folder: Path) -> Launch:
    """Check an engine's command and installation.

    Args:
        command: The engine's program and its arguments.
        options: The connector's options.
        folder: The client folder. It is put first on `PYTHONPATH`, to override any installed client.

    Raises:
        AttachError: As for `prepare_command`, or the engine is missing, unsupported or cannot load the
            client.
    """
    engine = VLLM if is_script(command) else find_engine(command)
    program = shutil.which(command[0])
    if program is None:
        raise AttachError(
            f"{command[0]} was not found; activate {engine.name}'s environment, or give its path"
        )
    if "secret_file" in options:
        _check_secret_file(options["secret_file"])
    if tenants_file := find_tenants_file(options):
        _check_tenants_file(tenants_file, options.get("namespace", ConnectorOptions.namespace))
    paths = [str(folder), os.environ.get("PYTHONPATH", "")]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
    python = _find_interpreter(program, command)
    version = _check_installation(engine, python, environment, folder)
    attached = prepare_command(command, options, python if version else None, version)
    return Launch(program, attached, environment, _describe_changes(command, attached))


def _check_secret_file(path: str) -> None:
    try:
        read_secret_file(path)
    except OSError:
        raise AttachError(f"cannot read the secret_file {path}; check its path and its owner") from None
    except ValueError as error:
        raise AttachError(str(error)) from None


def _check_tenants_file(path: str, namespace: str) -> None:
    try:
        read_file(path, namespace)
    except ValueError as error:
        raise AttachError(str(error)) from None


def _describe_changes(command: Sequence[str], attached: Sequence[str]) -> str | None:
    if is_script(command):
        return f"the script uses the cache if it passes this to vLLM's LLM: {LLM_ARGUMENT}"
    # Show only akv's flags, because the user's flags may contain an API key.
    if attached[: len(command)] != list(command):
        new_words = set(attached) - set(command)
        defaults = [word for default in VLLM.defaults if default[0] in new_words for word in default]
        return f"combining the connectors, and adding {shlex.join([*defaults, *attached[-2:]])}"
    added = attached[len(command) :]
    return f"adding {shlex.join(added)}" if added else None


def _find_interpreter(program: str, command: Sequence[str]) -> list[str] | None:
    """Return the Python that will run a program, with its flags, or None if that is unknown."""
    if is_script(command):
        return [program]
    if is_python(program):
        return [program, *command[1 : command.index("-m")]]
    with open(program, "rb") as file:
        line = os.fsdecode(file.readline(4096))
    words = line[2:].split() if line.startswith("#!") else []
    if any(map(is_python, words)):
        return words
    # The program may be a shell wrapper: pyenv always writes one, and pip does if the interpreter's path is
    # long. In both cases, `python` is in the same directory.
    sibling = shutil.which("python", path=os.path.dirname(os.path.realpath(program)))
    return [sibling] if sibling else None


def _check_installation(
    engine: Engine, python: Sequence[str] | None, environment: Mapping[str, str], folder: Path
) -> str:
    """Refuse an unsupported release. Return the release, or an empty string if it is unknown."""
    version = _read_version(engine, python, environment, folder) if python else ""
    if not version:
        print(f"akv: cannot see {engine.name}'s release, so the connector will check it", file=sys.stderr)
        return ""
    try:
        check_release(engine.name, version)
    except ImportError as error:
        raise AttachError(str(error)) from None
    return version


def _read_version(engine: Engine, python: Sequence[str], environment: Mapping[str, str], folder: Path) -> str:
    """Check that the engine's Python can import the client. Return the engine's version, or "" if unknown."""
    name = shlex.join(python)
    try:
        query = subprocess.run(
            [*python, "-c", _VERSION_QUERY, engine.package],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_SUBPROCESS_TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = error.strerror if isinstance(error, OSError) else f"no answer within {_SUBPROCESS_TIMEOUT} s"
        raise AttachError(
            f"cannot run {engine.name}'s Python, {name}: {cause}; repair its environment"
        ) from None
    if query.returncode != 0:
        cause = query.stderr.strip().rpartition("\n")[2]
        raise AttachError(
            f"{name} cannot load akv's client from {folder}: {cause}. It needs Python 3.10 or newer "
            "without -E or -I, and a file system without noexec"
        )
    return query.stdout.strip().rpartition("\n")[2]


def main() -> NoReturn:
    """Run the program `akv-run` of a client folder."""
    parser = argparse.ArgumentParser(
        PROGRAM,
        description="Run an engine with akv as its KV cache. The gateway is at $AKV_GATEWAY_SOCKET, in "
        "$AKV_DIR, your own `akv serve`, or at /run/akv/gateway.sock.",
    )
    parser.add_argument(
        "-o", "--option", action="append", default=[], metavar="NAME=VALUE", help="a connector option"
    )
    parser.add_argument("command", nargs=argparse.REMAINDER, help="such as `vllm serve MODEL`")
    arguments = parser.parse_args()
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    # Helm cannot know a pod's address family, and no --host value makes both engines listen on both families.
    if ":" in os.environ.get("AKV_POD_IP", ""):
        command = ["--host=::" if word == "--host=0.0.0.0" else word for word in command]
    try:
        folder = Path(__file__).resolve().parents[2]
        check_launch(command, parse_option_words(arguments.option), folder).execute()
    except AttachError as error:
        print(f"akv: {error}", file=sys.stderr)
        sys.exit(EXIT_REFUSED)
