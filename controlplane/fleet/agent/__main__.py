"""Starts `akv-agent`, from its console script or with `python -m`."""

from controlplane.base.startup import startup_imports


def start() -> None:
    with startup_imports(hide_rich=True):
        from controlplane.fleet.agent.main import main
    main()


if __name__ == "__main__":
    start()
