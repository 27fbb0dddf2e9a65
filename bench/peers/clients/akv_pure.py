"""The akv adapter as it runs where the client's C extension could not be built."""

import importlib
import sys

sys.modules["akv_client._speedups.native"] = None  # type: ignore[assignment]  # None hides a module.
Client = importlib.import_module("bench.peers.clients.akv").Client
assert not sys.modules["akv_client"].NATIVE
