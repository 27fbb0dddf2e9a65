"""The fleet's part of `clustercli`."""
