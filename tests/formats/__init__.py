"""Recordings of formats that releases share. tests/integration/upgrade checks the programs against them."""
