"""Ties to the internals of an engine: the releases that are accepted, and hooks into its functions."""
