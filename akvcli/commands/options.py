"""Kinds of options that several commands take. Typer gives a parser the default value too, not as text."""

from __future__ import annotations

import math
import re
from typing import Any

import typer


def integer_option(low: int, high: int, description: str, metavar: str = "N") -> Any:
    """Return an option that takes an integer from `low` to `high`."""

    def parse(value: str | int) -> int:
        text = str(value)
        if not text.isdecimal() or not low <= int(text) <= high:
            raise typer.BadParameter(f"expected an integer from {low} to {high}, got {text!r}")
        return int(text)

    return typer.Option(parser=parse, metavar=metavar, help=description)


def file_option(description: str) -> Any:
    """Return an option that takes a path. Whoever opens the file reports what is wrong with it."""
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
    """Return the option that names a gateway's socket."""
    return typer.Option(
        metavar="PATH",
        readable=False,
        help="Gateway socket. Default: $AKV_GATEWAY_SOCKET, or that of the gateway on this machine.",
    )


def parse_decimal(value: str | float) -> float:
    """Return the value of a plain decimal number, or else NaN, which is in no range."""
    return float(value) if re.fullmatch(r"\d*\.?\d+", str(value)) else math.nan
