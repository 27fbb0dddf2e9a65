"""Runs the `akv` command with `python -m`."""

from controlplane.apps.akv import main

main()
