"""The `akv` command: cache sizing, one server, the fault demo and trace replay."""

import importlib.util
import sys


def main() -> None:
    """Run `akv`, after checking for akv-client, which is installed separately."""
    if importlib.util.find_spec("akv_client") is None:
        sys.exit("akv: akv-client is not installed; run `pip install ./integration` in the source tree")
    from akvcli.commands import cli  # noqa: PLC0415

    cli.main()
