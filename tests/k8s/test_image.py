"""The libraries that the image's programs load."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.k8s.commands import IMAGE, run
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.usefixtures("sandbox")


def in_image(*command: str) -> str:
    return run("podman", "run", "--rm", IMAGE, *command)


def openssl_folders(text: str) -> set[tuple[str, str]]:
    return set(re.findall(r"(/\S+)/(libssl|libcrypto)\.so", text))


def test_programs_load_the_openssl_of_the_wheels() -> None:
    expected = {("/opt/openssl/lib", "libssl"), ("/opt/openssl/lib", "libcrypto")}
    for program in ("akv-softcard", "akv-nvme"):
        path = f"/opt/awide/venv/lib/python3*/site-packages/akv/libexec/{program}"
        assert openssl_folders(in_image("sh", "-c", f"ldd {path}")) == expected
    # Python loads OpenSSL before the dataplane's extension does.
    script = "import ssl, dataplane._native; print(ssl.OPENSSL_VERSION, open('/proc/self/maps').read())"
    output = in_image("python", "-c", script)
    assert openssl_folders(output) == expected
    lock = (REPO_ROOT / "tools/toolchain.lock").read_text()
    [release] = set(re.findall(r"/openssl-(\d+\.\d+\.)", lock))
    assert output.startswith(f"OpenSSL {release}")
    assert "Apache License" in in_image("sh", "-c", "cat /opt/openssl/licenses/*")


def test_openssl_reads_the_systems_configuration_and_certificates() -> None:
    script = "import ssl; print(ssl.create_default_context().cert_store_stats()['x509_ca'])"
    assert int(in_image("env", "--unset=SSL_CERT_FILE", "python", "-c", script)) > 0
    folder = Path(in_image("openssl", "info", "-configdir").strip())
    assert in_image("realpath", str(folder / "openssl.cnf")) == "/etc/ssl/openssl.cnf\n"
