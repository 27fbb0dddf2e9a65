"""Shared command line of programs that take `--config FILE` and `--validate-config [FILE]`."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.version import program_version

EXIT_CONFIG = 2

GATEWAY_CONFIG_HELP = "the configuration (gateway.yaml)"
GATEWAY_VALIDATE_HELP = "validate FILE (default: the --config file) against this machine and exit"


@dataclass(frozen=True, slots=True)
class Invocation:
    """Parsed command line. `path` is the configuration file."""

    path: Path
    only_validate: bool
    only_print: bool


def parse_config_arguments(  # noqa: PLR0913 - keyword-only options
    program: str,
    description: str,
    epilog: str,
    arguments: Sequence[str] | None = None,
    *,
    default: str | None = None,
    config_help: str = GATEWAY_CONFIG_HELP,
    validate_help: str = GATEWAY_VALIDATE_HELP,
    printable: bool = False,
    version_suffix: str = "",
) -> Invocation:
    """Parse the command line. `--config` is required unless there is a `default` or a file to validate.

    `printable` adds the option `--print-config`.

    Raises:
        SystemExit: With code 0 after `--help` or `--version`, and 2 for invalid arguments.
    """
    parser = argparse.ArgumentParser(
        program,
        description=description,
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--config", metavar="FILE", default=default, help=config_help)
    parser.add_argument("--validate-config", metavar="FILE", nargs="?", const="", help=validate_help)
    if printable:
        parser.add_argument(
            "--print-config", action="store_true", help="print every setting's effective value and exit"
        )
    parser.add_argument("--version", action="version", version=program_version(program) + version_suffix)
    options = parser.parse_args(arguments)
    if options.config is None and not options.validate_config:
        parser.error("no configuration file; add --config FILE")
    return Invocation(
        Path(options.validate_config or options.config),
        options.validate_config is not None,
        printable and options.print_config,
    )
