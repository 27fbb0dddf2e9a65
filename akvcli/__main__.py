"""Runs the `akv` command with `python -m`."""

from akvcli import main

main()
