"""Certificates, credential files and mutual TLS."""
