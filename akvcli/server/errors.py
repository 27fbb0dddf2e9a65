"""The error that `akv serve` shows to its user."""


class ServerError(Exception):
    """A drive, directory or process is unusable. The message names the cause and the fix."""
