"""Attaches akv to an engine without installing anything in the engine's environment.

`folder.py` writes the client into a folder of its own, `engines.py` adds akv's flags to the engine's
command, and `launcher.py` runs that command with the folder on `PYTHONPATH`. `akv run`, containers, the Helm
chart and the node agent all start engines this way. Nothing here imports an engine.
"""
