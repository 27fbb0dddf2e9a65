"""The errors that `akv serve` shows to its user."""


class ServerError(Exception):
    """A drive, directory or process is unusable. The message names the cause and the fix."""


class DriveUnavailableError(ServerError):
    """A drive is missing, unreadable, hung or not mounted. It may return with its contents."""


class OpenerLostError(Exception):
    """The process that opens the drives has gone. Only root can replace it, so the server must end."""
