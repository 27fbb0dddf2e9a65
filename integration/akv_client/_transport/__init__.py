"""The Python side of the native transport: it opens sessions, and converts arguments and results."""
