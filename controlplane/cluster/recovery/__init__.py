"""Backup, restore, recovery from a lost quorum, and fencing of the hosts that missed a recovery."""
