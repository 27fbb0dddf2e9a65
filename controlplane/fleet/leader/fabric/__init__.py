"""InfiniBand and RoCE topology scans and rail pairing."""
