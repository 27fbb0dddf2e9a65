"""Streams one worker's slices between the device and the gateway, through a small buffer."""
