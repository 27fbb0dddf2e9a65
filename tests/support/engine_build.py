"""Imports a connector into an engine that is altered to resemble another build.

Runs in the engines' environment, with the arguments ENGINE VERSION [INTERFACE...]. The engine reports VERSION
and lacks each INTERFACE. The last line of the output is a JSON object.
"""

import importlib
import json
import pkgutil
import sys

from akv_client import plugins


def _remove(interface: str) -> None:
    owner, _, name = interface.rpartition(".")
    delattr(pkgutil.resolve_name(owner), name)


def _import_connector(engine: str) -> dict[str, object]:
    package = importlib.import_module(f"akv_client.{engine}")
    if engine == "sglang":
        assert package.AkvStorage
        package.hicache_hooks.install_hooks()
        return {}
    assert package.OffloadingConnector
    return {"release": package.compat.RELEASE, "complete": package.compat.COMPLETE_RELEASE}


def main(engine: str, version: str, *missing: str) -> None:
    vars(importlib.import_module(engine)).update(__version__=version, __version_tuple__=None)
    for interface in missing:
        _remove(interface)
    getattr(plugins, f"observe_{engine}")()  # The plugin must not raise, because it also runs without akv.
    try:
        print(json.dumps(_import_connector(engine)))
    except ImportError as error:
        print(json.dumps({type(error).__name__: str(error)}))


if __name__ == "__main__":
    main(*sys.argv[1:])
