"""Encoding of the wire protocol (docs/reference/protocol.md). No I/O."""
