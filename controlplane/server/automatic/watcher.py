"""Holds the engines' lock on behalf of one engine: `python -I -S watcher.py FILE STAT`.

`FILE` is the engines' lock file, and `STAT` is an inherited descriptor of the engine's /proc/PID/stat. Unlike
a process ID, that descriptor never comes to refer to another process. Unlike a pidfd, it exists under every
release of gVisor.

The watcher prints 0 when it holds the lock, and otherwise the error's number. It imports only the standard
library, to stay small.

The engine cannot hold the lock itself. gVisor drops a POSIX lock at `exec`, forked workers would keep a
`flock`, and an engine may close the descriptors that it inherits.
"""

import fcntl
import os
import signal
import sys
import time

_POLL_SECONDS = 0.1
_ENDED_STATES = (b"Z", b"X")


def _is_running(stat: int) -> bool:
    try:
        text = os.pread(stat, 4096, 0)
    except OSError:  # The engine's parent has reaped it.
        return False
    fields_after_name = text.rpartition(b")")[2].split()
    return bool(fields_after_name) and fields_after_name[0] not in _ENDED_STATES


def main(lock_file: str, stat: str) -> None:
    # Leave the engine's process tree, because an engine may wait for or kill all child processes.
    if os.fork():
        return
    # A batch system signals all processes of a job, and the engine still needs the cache while it drains.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        descriptor = os.open(lock_file, os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        fcntl.lockf(descriptor, fcntl.LOCK_SH)  # `has_engines` holds the exclusive lock only for an instant.
    except OSError as error:
        print(error.errno)
        return
    os.write(1, b"0")
    os.close(1)
    while _is_running(int(stat)):
        time.sleep(_POLL_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
