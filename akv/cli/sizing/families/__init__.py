"""Derives a `Model` from a `config.json`, with one function for each family of models."""
