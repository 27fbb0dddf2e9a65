"""Discover this host's cards, verify their serials, and administer the card registry."""
