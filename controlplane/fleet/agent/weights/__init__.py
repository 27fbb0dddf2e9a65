"""Listing, download and safe removal of model weights."""
