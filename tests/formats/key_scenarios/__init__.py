"""Programs that print a connector's keys for `tests.formats.keys`, given the directory that it prepares."""
