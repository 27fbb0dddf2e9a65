"""Starts `akv`, from its console script or with `python -m`."""

import signal
import sys

from controlplane.base.startup import startup_imports


def start() -> None:
    if sys.argv[1:2] == ["serve"]:
        # Keep these signals pending until `controlplane.server.signals` handles them.
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    try:
        _run()
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


def _run() -> None:
    with startup_imports():
        from akv.cli.main import import_command, main

        import_command(sys.argv[1:])
    main()


if __name__ == "__main__":
    start()
