"""Each engine's commands, the flags that attach akv to it, and the flags that conflict with akv."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any

from akv_client.compat.flags import Flag, find_flag, parse_flags
from akv_client.connector_options import STOP_SECONDS, ConnectorOptions, OffloadOptions, parse_options
from akv_client.sglang.refusals import REFUSED_SETTINGS, REFUSED_WRITE_POLICY, WRITE_POLICY_FIX
from akv_client.tenant_list import is_path
from akv_client.vllm.transfer_config import add_connector

PYTHON_NAME = r"python[\d.]*t?"
"""Regular expression for the name of a Python interpreter."""

_TEXT_OPTIONS = {
    field.name
    for options in (ConnectorOptions, OffloadOptions)
    for field in fields(options)
    if str(field.type).startswith("str")
}


class AttachError(ValueError):
    """akv cannot be attached to a command. The message states the cause and the fix."""


@dataclass(frozen=True)
class Conflict:
    """An engine flag that is incompatible with akv if its value matches the regular expression `value`."""

    flag: str
    fix: str
    value: str = ".*"


@dataclass(frozen=True)
class Engine:
    """An engine that akv attaches to.

    Attributes:
        name: The engine's key in `TESTED_RELEASES`.
        subcommands: The engine's subcommands that run a model, with the most common first.
        modules: Modules that start the engine with `python -m`.
        check_options: Raises ValueError for invalid connector options.
        defaults: Flags to add unless the command has them, each with its value if it takes one.
        replaced: The flags that select a cache backend, which akv sets itself. They conflict unless the
            command already selects akv.
        conflicts: The flags that always conflict.
    """

    name: str
    subcommands: tuple[str, ...]
    modules: tuple[str, ...]
    check_options: Callable[[Mapping[str, Any]], object]
    defaults: tuple[tuple[str, ...], ...] = ()
    replaced: tuple[Conflict, ...] = ()
    conflicts: tuple[Conflict, ...] = ()

    @property
    def package(self) -> str:
        """The name of the engine's Python distribution and executable."""
        return self.name.lower()


def _sglang_flags(options: Mapping[str, Any]) -> list[str]:
    config = {
        "backend_name": "akv",
        "module_path": "akv_client.sglang",
        "class_name": "AkvStorage",
        "interface_v1": 1,
        "allocator": "shm",  # The gateway can then write into the host pool.
        "hicache_storage_pass_prefix_keys": True,  # The prefix keys keep a conversation on one card.
        **options,
    }
    return [
        "--hicache-storage-backend",
        "dynamic",
        "--hicache-storage-backend-extra-config",
        json.dumps(config),
    ]


VLLM = Engine(
    "vLLM",
    subcommands=("serve", "run-batch"),
    modules=("vllm.entrypoints.openai.api_server", "vllm.entrypoints.cli.main", "dynamo.vllm"),
    check_options=parse_options,
    # Without a timeout, a stop kills vLLM's engine core at once, which loses the last stores.
    # With a timeout, the engine core first finishes its requests and stores.
    defaults=(("--shutdown-timeout", str(STOP_SECONDS)),),
    conflicts=(
        Conflict("--prefix-caching-hash-algo", "use sha256, whose hashes do not collide", value="xxhash.*"),
        Conflict("--distributed-executor-backend", "use mp or ray", value="external_launcher"),
    ),
)
SGLANG = Engine(
    "SGLang",
    subcommands=("serve",),
    modules=("sglang.launch_server",),
    check_options=ConnectorOptions.parse,
    # Enlarge the page, because with SGLang's default page size every token would be stored as its own block.
    defaults=(("--enable-hierarchical-cache",), ("--page-size", "64")),
    replaced=(
        Conflict("--hicache-storage-backend", "remove it, because SGLang takes only one storage backend"),
        Conflict(
            "--hicache-storage-backend-extra-config",
            "remove it, or put akv into it as docs/guide/sglang.md shows",
        ),
    ),
    conflicts=(
        Conflict("--disable-radix-cache", "remove it, because akv extends the radix cache"),
        Conflict("--enable-lmcache", "remove it, because akv takes LMCache's place"),
        Conflict("--enable-unified-cache-external-linker", "remove it, because akv takes the linker's place"),
        Conflict("--hicache-write-policy", WRITE_POLICY_FIX, value=REFUSED_WRITE_POLICY),
        *(
            Conflict("--" + name.replace("_", "-"), f"remove it, because with it {reason}")
            for name, reason in REFUSED_SETTINGS.items()
        ),
    ),
)
ENGINES = (VLLM, SGLANG)


def is_python(program: str) -> bool:
    """Return True if a program's name or path is that of a Python interpreter."""
    return re.fullmatch(PYTHON_NAME, os.path.basename(program)) is not None


def is_script(command: Sequence[str]) -> bool:
    """Return True if a command runs the user's Python code, and not a program or module of an engine."""
    if len(command) < 2 or not is_python(command[0]):
        return False
    module = command[command.index("-m") + 1] if "-m" in command[:-1] else ""
    top_level_names = (module.partition(".")[0], os.path.basename(command[1]))
    return not any(module in engine.modules or engine.package in top_level_names for engine in ENGINES)


def find_engine(command: Sequence[str]) -> Engine:
    """Return the engine that a command starts.

    Raises:
        AttachError: The command does not start a supported engine.
    """
    program, *arguments = command or [""]
    module = arguments[arguments.index("-m") + 1] if is_python(program) and "-m" in arguments[:-1] else None
    for engine in ENGINES:
        is_program = os.path.basename(program) == engine.package
        if module in engine.modules or (is_program and arguments and arguments[0] in engine.subcommands):
            return engine
    forms = ", ".join(f"`{engine.package} {engine.subcommands[0]}`" for engine in ENGINES)
    raise AttachError(
        f"cannot attach to `{' '.join(command[:2])}`; the command must start with one of {forms}, with "
        "their `python -m` forms, or with `python SCRIPT`. Put a wrapper such as numactl or `uv run` in "
        "front of akv"
    )


def parse_option_words(words: Sequence[str]) -> dict[str, Any]:
    """Convert words such as `namespace=chat` and `always_load=true` to connector options.

    Raises:
        AttachError: A word has no `=`. `attach` checks the names and values.
    """
    options: dict[str, Any] = {}
    for word in words:
        name, equals, text = word.partition("=")
        if not equals:
            raise AttachError(f"--option takes NAME=VALUE, such as namespace=chat, not {word!r}")
        try:
            options[name] = text if name in _TEXT_OPTIONS else json.loads(text)
        except json.JSONDecodeError:
            options[name] = text
    return options


def find_tenants_file(options: Mapping[str, Any]) -> str | None:
    """Return the file that lists the tenants in a result of `parse_option_words`, if there is one."""
    value: str = options.get("tenants", "")
    return value if is_path(value) else None


def attach(
    command: Sequence[str],
    options: Mapping[str, Any],
    config: Mapping[str, Any] | None = None,
    version: str = "",
) -> list[str]:
    """Add akv's flags to an engine's command, except for those that the command already has.

    Args:
        command: The program and its arguments.
        options: The connector's options.
        config: The content of the engine's `--config` file, if it has one.
        version: The engine's release, if it is known.

    Returns:
        The command, followed by the added flags. If a vLLM command configures other connectors, their flags
        are merged into the added flags.

    Raises:
        AttachError: The command starts no engine or has a conflicting flag, or an option is invalid.
    """
    engine = find_engine(command)
    flags = parse_flags(command, config)
    _refuse(engine, engine.conflicts, flags)
    has_akv = any(f"akv_client.{engine.package}" in flag.value for flag in flags)
    if not has_akv:
        _refuse(engine, engine.replaced, flags)
    elif options:
        raise AttachError("the command has akv's flag already; move the values of --option into that flag")
    defaults = [word for default in engine.defaults if not find_flag(flags, default[0]) for word in default]
    try:
        engine.check_options(options)
        if engine is VLLM:
            return add_connector([*command, *defaults], flags, options, version)
    except ValueError as error:
        raise AttachError(str(error)) from None
    return [*command, *defaults, *([] if has_akv else _sglang_flags(options))]


def _refuse(engine: Engine, conflicts: Sequence[Conflict], flags: Sequence[Flag]) -> None:
    for conflict in conflicts:
        flag = find_flag(flags, conflict.flag)
        if flag and re.fullmatch(conflict.value, flag.value, re.DOTALL):
            place = "" if flag.words else " in the --config file"
            raise AttachError(f"{engine.name}'s {conflict.flag}{place} conflicts with akv; {conflict.fix}")
