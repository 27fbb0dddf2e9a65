"""The caller's buffers and the memory shared with the gateway."""
