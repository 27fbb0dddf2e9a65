"""The automatic server: an `akv serve` that `akv run` starts, and that stops after the last engine.

`akv run` replaces itself with the engine, so the server needs another parent, which is `supervisor.py`.
`client.py` has the calls with which `akv run` and an explicit `akv serve` reach the supervisor, and
`protocol.py` has what the two sides share. `watcher.py` tells the supervisor that an engine still runs.
"""
