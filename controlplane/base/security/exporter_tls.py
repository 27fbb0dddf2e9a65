"""The exporters' own TLS identity, which has no rights in the cluster.

An exporter's directory holds `cert.pem`, `key.pem`, their issuer `ca.pem`, and `client-ca.pem`, which is the
cluster's CA and verifies scrapers. A scraper finds the issuer as `exporter-ca.pem` next to its own files.
"""

from __future__ import annotations

from pathlib import Path

from controlplane.base.files import claim_files, write_atomically
from controlplane.base.security import pki
from controlplane.base.security.credentials import CredentialFiles, write_file
from controlplane.base.security.http_tls import HttpTls

_CLIENT_CA_FILE = "client-ca.pem"


def exporter_ca_path(scraper: CredentialFiles) -> Path:
    """Return the path of the exporters' CA certificate, next to a scraper's own credentials."""
    return scraper.ca.with_name("exporter-ca.pem")


def scraper_tls(files: CredentialFiles) -> HttpTls:
    """Return the client side, which presents a host's `files` and trusts only the exporters' CA."""
    return HttpTls(files, server=False, peer_ca=exporter_ca_path(files))


def exporter_tls(directory: Path) -> HttpTls:
    """Return the server side, which presents the files in `directory` and trusts only the cluster's CA."""
    return HttpTls(CredentialFiles.in_directory(directory), server=True, peer_ca=directory / _CLIENT_CA_FILE)


def write_exporter_credentials(cluster: pki.Authority, host: CredentialFiles, directory: Path) -> None:
    """Let a host verify all exporters, and give its own a new key and certificate in `directory`.

    Raises:
        OSError: A file cannot be read or written, or is another program's.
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
    # Exporters run as another user of our group. They keep their previous pair until both files match.
    write_atomically(files.key, pki.key_pem(key), 0o640)
    write_file(files.certificate, pki.to_pem(certificate), private=False)
