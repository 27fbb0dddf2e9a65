"""Option types that several commands share.

Parsers must accept numbers as well as text, because Typer also passes an option's default to its parser.
"""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import Annotated, Any

import typer

from controlplane.base.units import format_bytes, parse_bytes
from controlplane.gateway.config.schema import MAX_MEMORY_TIER_SIZE, MIN_MEMORY_TIER_SIZE
from controlplane.model.max_age import MAX_AGE_VARIABLE, format_max_age, parse_max_age

MAX_SIZE = 1 << 60

JsonFlag = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]


def integer_option(low: int, high: int, description: str, metavar: str = "N") -> Any:
    """Return an option that takes an integer from `low` to `high`."""

    def parse(value: str | int) -> int:
        text = str(value)
        if not text.isdecimal() or not low <= int(text) <= high:
            raise typer.BadParameter(f"expected an integer from {low} to {high}, got {text!r}")
        return int(text)

    return typer.Option(parser=parse, metavar=metavar, help=description)


def size_option(low: int, high: int, description: str) -> Any:
    """Return an option that takes a size from `low` to `high` bytes. `description` must state the default."""

    def parse(value: str | int) -> int:
        return _parse_size(value, low, high)

    return typer.Option(parser=parse, metavar="SIZE", help=description, show_default=False)


def _parse_size(value: str | int, low: int, high: int) -> int:
    size = parse_bytes(str(value))
    if size is None:
        raise typer.BadParameter(f"expected a size such as 512M, 500Gi or 1.5TiB, got {value!r}")
    if size < low:
        raise typer.BadParameter(f"expected at least {format_bytes(low)}, got {format_bytes(size)}")
    if size > high:
        raise typer.BadParameter(f"expected at most {format_bytes(high)}, got {value!r}")
    return size


def memory_tier_option(envvar: str | None = None) -> Any:
    """Return the option for the setting `memory_tier_size`. Its value is `auto`, `off` or a byte count."""

    def parse(text: str) -> str:
        if text.lower() in ("auto", "off"):
            return text.lower()
        size = parse_bytes(text)
        if size is None:
            raise typer.BadParameter(f"expected auto, off or a size such as 64G, got {text!r}")
        return "off" if size == 0 else str(_parse_size(text, MIN_MEMORY_TIER_SIZE, MAX_MEMORY_TIER_SIZE))

    return typer.Option(
        parser=parse,
        envvar=envvar,
        metavar="auto|off|SIZE",
        help="Host memory for recent blocks, such as 64G. Default: auto, which is three quarters of the idle "
        "memory. The kernel takes it back when other programs need it.",
    )


def max_age_option() -> Any:
    """Return the option for the setting `max_age`. Its value is a text that `parse_max_age` accepts."""

    def parse(text: str) -> str:
        try:
            return format_max_age(parse_max_age(text))
        except ValueError as error:
            raise typer.BadParameter(f"{text!r} {error}") from None

    return typer.Option(
        parser=parse,
        envvar=MAX_AGE_VARIABLE,
        metavar="DURATION|off",
        help="Erase every block within this time after the server accepted it, such as 24h, 90m or 7d. "
        "Default: as in the last run, or off.",
    )


def file_option(description: str) -> Any:
    """Return an option that takes a path. The path is not checked until the command opens the file."""
    return typer.Option(metavar="FILE", readable=False, help=description)


def gateway_directory_option() -> Any:
    """Return the option that finds a gateway by the directory of its `akv serve`."""
    return typer.Option(
        "--dir",
        metavar="DIR",
        readable=False,
        help="The --dir of `akv serve`, if it has one. Default: $AKV_DIR.",
    )


def gateway_socket_option() -> Any:
    """Return the option that specifies a gateway's socket."""
    return typer.Option(
        metavar="PATH",
        readable=False,
        help="Gateway socket. Default: $AKV_GATEWAY_SOCKET, or the socket of this machine's gateway.",
    )


def parse_path(text: str) -> Path:
    """Parse a path. `Path` would turn an empty string into the current directory."""
    if not text:
        raise typer.BadParameter("the name is empty; if it comes from a variable, set the variable")
    return Path(text)


def parse_decimal(value: str | float) -> float:
    """Parse a plain decimal number. Invalid text returns NaN, which fails every range check."""
    return float(value) if re.fullmatch(r"\d*\.?\d+", str(value)) else math.nan


def discard_blocks_option() -> Any:
    return typer.Option(
        metavar="TOKEN",
        help="Confirm the one change of drives, capacity, peers or maximum age for which akv has printed "
        "this token. Separate the tokens of several servers by commas.",
    )
