"""Connections to node agents, and the commands and requests sent over them."""
