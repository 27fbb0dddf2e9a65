"""Checks for the optional dependencies that pyproject.toml lists as extras."""

import sys
from importlib.util import find_spec


def require_extra(program: str, extra: str, *modules: str) -> None:
    """Exit with code 2 and a message that names `extra`, unless its `modules` are installed."""
    if missing := [module for module in modules if find_spec(module) is None]:
        print(
            f"{program}: the extra akv-server[{extra}] is not installed (no module {missing[0]}); "
            f'run `pip install "$(echo dist/akv_server-*.whl)[{extra}]"` in the environment of akv, with the '
            "wheel from which you installed it",
            file=sys.stderr,
        )
        sys.exit(2)
