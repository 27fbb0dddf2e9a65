"""Configuration, security and small utilities shared by all programs."""
