"""Runs the `akv` command with `python -m`."""

from controlplane.apps.akv.cli import main

main()
