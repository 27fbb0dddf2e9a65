"""The exporters' own TLS identity, which has no rights in the cluster.

An exporter's directory contains `cert.pem`, `key.pem` and two CA certificates. `ca.pem` is the exporters' CA,
which issued `cert.pem`. `client-ca.pem` is the cluster's CA, against which the exporter verifies scrapers. A
scraper reads the exporters' CA from `exporter-ca.pem`, next to its own credentials.
"""

from __future__ import annotations

from pathlib import Path

from controlplane.base.files import claim_files, write_atomically
from controlplane.security import pki
from controlplane.security.credentials import CredentialFiles, write_file
from controlplane.security.http_tls import HttpTls

_CLIENT_CA_FILE = "client-ca.pem"


def exporter_ca_path(scraper: CredentialFiles) -> Path:
    """Return the path of the exporters' CA certificate, next to a scraper's own credentials."""
    return scraper.ca.with_name("exporter-ca.pem")


def scraper_tls(files: CredentialFiles) -> HttpTls:
    """Return a scraper's TLS setup, which presents a host's `files` and trusts only the exporters' CA."""
    return HttpTls(files, server=False, peer_ca=exporter_ca_path(files))


def exporter_tls(directory: Path) -> HttpTls:
    """Return an exporter's TLS setup, which uses `directory` and trusts only the cluster's CA."""
    return HttpTls(CredentialFiles.in_directory(directory), server=True, peer_ca=directory / _CLIENT_CA_FILE)


def write_exporter_credentials(cluster: pki.Authority, host: CredentialFiles, directory: Path) -> None:
    """Write a new key and certificate for this host's exporters into `directory`.

    Also writes the exporters' CA next to the `host` credentials, so that the host can verify any exporter.

    Raises:
        OSError: A file cannot be read or written, or belongs to another program.
        PkiError: The host's certificate is malformed.
    """
    authority = pki.exporter_authority(cluster)
    write_file(exporter_ca_path(host), authority.certificate_pem, private=False)
    key = pki.new_key()
    host_certificate = pki.load_certificate(host.certificate.read_bytes())
    certificate = pki.issue_exporter(authority, key.public_key(), host_certificate)
    files = CredentialFiles.in_directory(directory)
    directory.mkdir(0o700, parents=True, exist_ok=True)
    names = (_CLIENT_CA_FILE, files.ca.name, files.key.name, files.certificate.name)
    claim_files(directory, names, "AWC_EXPORTER_TLS_DIR")
    write_file(directory / _CLIENT_CA_FILE, cluster.certificate_pem, private=False)
    write_file(files.ca, authority.certificate_pem, private=False)
    # The key is group-readable, because exporters run as another user in this process's group. An exporter
    # keeps using its previous credentials until the new key and certificate match.
    write_atomically(files.key, pki.key_pem(key), 0o640)
    write_file(files.certificate, pki.to_pem(certificate), private=False)
