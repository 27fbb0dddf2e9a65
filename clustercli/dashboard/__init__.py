"""The read-only web page of `clustercli dashboard`."""
