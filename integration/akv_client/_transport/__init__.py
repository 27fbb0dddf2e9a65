"""The I/O thread and the state that it owns.

Callers only build an `Operation`, post it to the `Dispatcher` and wait. They never touch a session, so a
signal handler, a cancelled task or a fork cannot leave one half updated.
"""
