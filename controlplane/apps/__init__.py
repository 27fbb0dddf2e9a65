"""Entry points that assemble each program.

A daemon's `__main__.py` imports its `main.py` inside `startup_imports`, which shortens the startup time.
"""
