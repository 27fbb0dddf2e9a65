"""The errors that `akv serve` shows to its user."""


class ServerError(Exception):
    """A drive, directory or process is unusable. The message states the cause and the fix."""


class DriveUnavailableError(ServerError):
    """A drive is missing, unreadable, hung or not mounted. The drive may recover with its data intact."""


class OpenerLostError(Exception):
    """The root process that opens the drives has exited or hangs.

    The server has dropped its privileges and cannot restart that process, so the server must exit.
    """
