"""Locations in the source tree."""

from pathlib import Path

REPO_ROOT = Path(__file__).resolve().parents[2]
