"""Encoding of the wire protocol (docs/internals/protocol.md). No I/O."""
