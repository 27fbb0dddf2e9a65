"""Certificates, host enrollment, authorization and the audit log."""
