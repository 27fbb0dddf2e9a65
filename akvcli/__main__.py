"""Starts `akv`, from its console script or with `python -m`."""

import importlib.util
import sys

from controlplane.base.startup import startup_imports


def start() -> None:
    if importlib.util.find_spec("akv_client") is None:
        sys.exit("akv: akv-client is not installed; run `pip install ./integration` in the source tree")
    with startup_imports():
        from akvcli.main import import_command, main

        import_command(sys.argv[1:])
    main()


if __name__ == "__main__":
    start()
