"""The HTTP server of all daemons."""
