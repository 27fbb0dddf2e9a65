"""Starts `awide-cluster`, from its console script or with `python -m`."""

from controlplane.base.startup import startup_imports


def start() -> None:
    with startup_imports(hide_rich=True):
        from controlplane.apps.awide_cluster.main import main
    main()


if __name__ == "__main__":
    start()
