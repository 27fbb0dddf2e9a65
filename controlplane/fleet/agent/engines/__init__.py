"""Installs inference engines into versioned virtual environments."""
