"""Command line and signals that `akv-control` and `akv-dataplane` have in common."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from typing import NoReturn

import yaml

from controlplane.base.config.cli import EXIT_CONFIG, parse_config_arguments
from controlplane.gateway.config.checks import ALL_CHECKS, Check, check_machine
from controlplane.gateway.config.reload import ConfigSource
from controlplane.gateway.config.schema import ConfigError, GatewayConfig

_EPILOG = """
AKV_CONFIG_<KEY> overrides a key of the file, as in AKV_CONFIG_LOG_LEVEL=debug.
SIGHUP reloads the log settings, storage_devices, secrets and certificates.
Configuration errors go to stderr, one per line, with file, key, value and fix.
See docs/cluster/gateways.md.
"""


def start_program(
    program: str,
    description: str,
    exit_codes: str,
    checks: tuple[Check, ...],
    arguments: Sequence[str] | None,
    version_suffix: str = "",
) -> ConfigSource:
    """Parse the command line, load the configuration, run `checks` on it and configure logging.

    Must run on the main thread. Afterwards the process ignores SIGHUP until `handle_signals` is called.

    Args:
        program: The name in the help and the log.
        description: The text before the options in `--help`.
        exit_codes: The text after the options in `--help`.
        checks: The machine checks that this process runs at startup. `--validate-config` adds `ALL_CHECKS`.
        arguments: The command line, or None for `sys.argv`.
        version_suffix: Text to append to the output of `--version`.

    Raises:
        SystemExit: The configuration is invalid, or an option such as `--print-config` has done its work.
    """
    options = parse_config_arguments(
        program, description, exit_codes + _EPILOG, arguments, printable=True, version_suffix=version_suffix
    )
    try:
        source = ConfigSource(program, options.path)
    except ConfigError as error:
        exit_with(str(error))
    if options.only_print:
        # Printing is safe: the settings contain only the paths of secret files, and no secrets.
        sys.stdout.write(yaml.safe_dump(source.config.model_dump(), sort_keys=False))
        sys.exit(0)
    if options.only_validate:
        checks = tuple(dict.fromkeys((*ALL_CHECKS, *checks)))
    if problems := check_machine(source.config, checks):
        exit_with(str(ConfigError(options.path.name, GatewayConfig.name_variables(problems, os.environ))))
    if options.only_validate:
        sys.stdout.write(f"{options.path.name}: the configuration is valid\n")
        sys.exit(0)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # handle_signals() installs the reload handler later.
    source.configure_logging()
    return source


def handle_signals(source: ConfigSource) -> asyncio.Event:
    """Install the signal handlers, with SIGHUP requesting a reload. Must run on the main thread's event loop.

    Returns:
        An event that SIGTERM and SIGINT set.
    """
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    loop.add_signal_handler(signal.SIGHUP, source.request_reload)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    return stop


def exit_with(message: str, code: int = EXIT_CONFIG) -> NoReturn:
    """Print `message` to stderr and exit, by default with the code of a configuration error."""
    sys.stderr.write(f"{message}\n")
    sys.exit(code)
