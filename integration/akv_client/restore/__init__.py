"""Decides whether a hit on the cards is loaded or recomputed, and when. There is no I/O and no clock here.

CONTRIBUTING.md walks through one restore.
"""
