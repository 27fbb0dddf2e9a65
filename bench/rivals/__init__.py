"""Runs akv and other caches behind one interface, so that they can be compared."""
