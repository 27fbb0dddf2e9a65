"""Formats the replies of the fleet service as tables."""
