"""Certificate commands: pki issue|renew|revoke|token|show."""

from __future__ import annotations

import os
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Group, RenderableType

from akv.v1 import pki_pb2
from clustercli.call import EXIT_FAILED, EXIT_USAGE, CallError
from clustercli.groups import new_group
from clustercli.output import to_document
from clustercli.render.common import new_table
from clustercli.session import Session, session_of
from controlplane.base.trusted_paths import make_trusted_directory
from controlplane.security.credentials import (
    CredentialFiles,
    Credentials,
    CredentialsError,
    replace_certificate,
    write_file,
)
from controlplane.security.pki import (
    Identity,
    PkiError,
    Role,
    checked_name,
    key_pem,
    make_request,
    new_key,
)

app = new_group("Certificates of the cluster's CA (AWC_SECURITY=mtls).")
ISSUED_ROLES = (Role.ADMIN, Role.GATEWAY, Role.AGENT)


def register(parent: typer.Typer) -> None:
    parent.add_typer(app, name="pki")


@app.command("issue")
def issue(
    context: typer.Context,
    role: Annotated[Role, typer.Option(help="admin, gateway or agent.")],
    name: Annotated[str, typer.Option(help="Unique name of the pod, node or person.")],
    out: Annotated[Path, typer.Option(help="Directory for ca.pem, cert.pem and key.pem.")],
    days: Annotated[
        int | None, typer.Option(min=1, max=825, help="Validity in days. Default: AWC_CERTIFICATE_SECONDS.")
    ] = None,
) -> None:
    """Generate a private key locally and have the cluster CA sign a certificate for it."""
    session = session_of(context)
    if role not in ISSUED_ROLES:
        raise CallError("pki issue: hosts get their certificates by add_node --token", EXIT_USAGE)
    files = CredentialFiles.in_directory(out)
    _refuse_existing(files)
    try:
        _refuse_other_authority(session, files.ca)
        make_trusted_directory(out, 0o700, sudo_user=True)
    except OSError as error:
        raise CallError(f"pki issue: {error}", EXIT_FAILED) from None
    key, identity = new_key(), _identity(role, name)
    request = pki_pb2.IssueCertificateRequest(
        role=role.value, name=name, request_pem=make_request(key, identity).decode(), days=days or 0
    )
    response = session.call("pki issue", request)
    document = _save_credentials(files, response, key_pem(key), identity)
    session.show(
        document, lambda d: f"{d['role']} {d['name']}: {d['cert']}, valid until {_expiry_text(d['expires'])}"
    )


@app.command("renew")
def renew(
    context: typer.Context,
    directory: Annotated[
        Path | None,
        typer.Option("--dir", help="As an administrator, renew the cert.pem in DIR, even if it has expired."),
    ] = None,
) -> None:
    """Renew the certificate in --dir, in place. Without --dir, renew the caller's certificate and key."""
    session = session_of(context)
    document = _renew_own(session) if directory is None else _renew_in(session, directory)
    session.show(document, lambda d: f"{d['role']} {d['name']} is valid until {_expiry_text(d['expires'])}")


def _renew_own(session: Session) -> dict[str, Any]:
    credentials, files = session.target.credentials, session.target.files
    if credentials is None or files is None:
        raise CallError(
            "pki renew: pass --dir, or pass the current files as --ca, --cert and --key", EXIT_USAGE
        )
    if len({os.path.realpath(path) for path in (files.ca, files.certificate, files.key)}) < 3:
        raise CallError(
            "pki renew: the files of --cert and --key are replaced, so each option needs a file of its own",
            EXIT_USAGE,
        )
    key = new_key()
    request = pki_pb2.RenewCertificateRequest(request_pem=make_request(key, credentials.identity).decode())
    return _save_credentials(files, session.call("pki renew", request), key_pem(key), credentials.identity)


def _renew_in(session: Session, directory: Path) -> dict[str, Any]:
    files = CredentialFiles.in_directory(directory)
    try:
        current = files.load(allow_expired=True)
        _check_renewable(session, current)
        request = pki_pb2.IssueCertificateRequest(
            role=current.identity.role.value,
            name=current.identity.name,
            request_pem=current.signing_request(),
        )
        replace_certificate(files, current, session.call("pki renew", request).certificate_pem.encode())
        return _credentials_document(files, files.load())
    except (OSError, CredentialsError) as error:
        raise CallError(f"pki renew: {error}", EXIT_FAILED) from None


def _check_renewable(session: Session, current: Credentials) -> None:
    # The new certificate copies the role and name of the current certificate. Without this check, the
    # directory's owner could obtain any identity by planting a certificate from another CA.
    if current.ca_pem.decode() != session.call("pki renew", pki_pb2.GetPkiRequest()).ca_pem:
        raise CredentialsError("the certificate is not from this cluster's CA: check --dir and --host")
    if current.identity.role is Role.HOST:
        raise CredentialsError("awide-cluster renews its own certificate, even an expired one: start it")


@app.command("revoke")
def revoke(
    context: typer.Context,
    name: Annotated[str, typer.Option(help="Name whose certificates to revoke.")],
) -> None:
    """Permanently revoke all certificates of a name. The name cannot be reused."""
    session = session_of(context)
    request = pki_pb2.RevokeNameRequest(name=name)
    response = session.call("pki revoke", request)
    document = {"role": response.role, "name": name}
    session.show(document, lambda d: f"The certificates of {d['role']} {d['name']} are revoked")


@app.command("token")
def token(
    context: typer.Context,
    ttl: Annotated[int, typer.Option(min=60, max=2592000, help="Validity in seconds.")] = 86400,
) -> None:
    """Create a single-use token that lets one host join."""
    session = session_of(context)
    request = pki_pb2.CreateTokenRequest(ttl_seconds=ttl)
    response = session.call("pki token", request)
    session.show({"token": response.token, "expires": response.expires}, lambda d: str(d["token"]))


@app.command("show")
def show(context: typer.Context) -> None:
    """Show the CA, issued certificates and unused join tokens."""
    session = session_of(context)
    request = pki_pb2.GetPkiRequest()
    response = session.call("pki show", request)
    session.view(pki_document(response), pki_table)


def pki_document(response: pki_pb2.GetPkiResponse) -> dict[str, Any]:
    return {
        "ca": {"fingerprint": response.ca_fingerprint, "expires": response.ca_expires},
        "certificates": [
            to_document(certificate)
            for certificate in sorted(response.certificates, key=lambda c: (c.role, c.name))
        ],
        "tokens": [{"token_id": token.token_id, "expires": token.expires} for token in response.tokens],
    }


def pki_table(document: dict[str, Any]) -> RenderableType:
    table = new_table("certificates", ("role", "name", "valid until", "serial", "signed by"))
    for item in document["certificates"]:
        until = "revoked" if item["revoked"] else _expiry_text(item["expires"])
        table.add_row(item["role"], item["name"], until, item["serial"], item["issued_by"])
    ca = document["ca"]
    lines = [f"CA {ca['fingerprint']}, valid until {_expiry_text(ca['expires'])}"]
    lines += [
        f"open join token {t['token_id']}, until {_expiry_text(t['expires'])}" for t in document["tokens"]
    ]
    return Group(table, "\n".join(lines))


def _identity(role: Role, name: str) -> Identity:
    try:
        return Identity(role, checked_name(name))
    except PkiError as error:
        raise CallError(f"pki issue: {error}", EXIT_USAGE) from None


def _refuse_existing(files: CredentialFiles) -> None:
    for path in (files.certificate, files.key):
        if os.path.lexists(path):
            raise CallError(
                f"pki issue: {path} exists: choose another --out, or use pki renew --dir {path.parent}",
                EXIT_FAILED,
            )


def _refuse_other_authority(session: Session, path: Path) -> None:
    if not os.path.lexists(path):
        return
    own = session.call("pki issue", pki_pb2.GetPkiRequest()).ca_pem.encode()
    if not path.is_file() or path.read_bytes().split() != own.split():
        raise CallError(
            f"pki issue: {path} exists, and is not this cluster's CA: choose another --out", EXIT_FAILED
        )


def _save_credentials(
    files: CredentialFiles, response: Any, key: bytes, identity: Identity
) -> dict[str, Any]:
    """Write the certificate, the key and a missing CA file, and check that they load."""
    try:
        if not files.ca.exists():  # The user's file may have further certificates.
            write_file(files.ca, response.ca_pem.encode(), private=False)
        write_file(files.key, key, private=True)
        write_file(files.certificate, response.certificate_pem.encode(), private=False)
        loaded = files.load()
    except (OSError, CredentialsError) as error:
        raise CallError(f"the certificate of {identity} was not stored: {error}", EXIT_FAILED) from None
    return _credentials_document(files, loaded)


def _credentials_document(files: CredentialFiles, loaded: Credentials) -> dict[str, Any]:
    return {
        "role": loaded.identity.role.value,
        "name": loaded.identity.name,
        "ca": str(files.ca),
        "cert": str(files.certificate),
        "key": str(files.key),
        "expires": loaded.certificate.not_valid_after_utc.timestamp(),
    }


def _expiry_text(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%MZ")
