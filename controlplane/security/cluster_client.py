"""Settings with which a gateway or an agent reaches the cluster."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, Field

from controlplane.base.addresses import HostPort, parse_host_port
from controlplane.base.config.fields import AbsolutePath, Security
from controlplane.base.config.settings import Settings
from controlplane.security.credentials import CredentialFiles
from controlplane.security.pki import Role

_API_PORT = 5000
_TLS_KEYS = ("cluster_ca", "cluster_cert", "cluster_key")


def _hosts(text: str) -> str:
    entries = [entry.strip() for entry in text.split(",")]
    if not all(entries):
        raise ValueError("has an empty entry; write HOST,HOST,HOST")
    try:
        hosts = [parse_host_port(entry, _API_PORT) for entry in entries]
    except ValueError as error:
        raise ValueError(f"can't be used: {error}; write HOST, HOST:PORT or [IPV6]:PORT") from None
    for entry, host in zip(entries, hosts, strict=True):
        if host.port == 0:
            raise ValueError("has port 0; write a port from 1 to 65535")
        if hosts.count(host) > 1:
            raise ValueError(f"names {entry} twice; name each host once")
    return text


HostList = Annotated[str, AfterValidator(_hosts)]


class ClusterClientSettings(Settings):
    """The `cluster_*` keys of `gateway.yaml` and `agent.yaml`."""

    cluster_hostname: HostList | None = Field(
        default=None,
        description="Comma-separated cluster hosts (`host`, `host:port` or `[ipv6]:port`), tried in order. "
        f"The default port is {_API_PORT}.",
    )
    cluster_security: Security = Field(
        default="mtls",
        description="`mtls` uses mutual TLS. `insecure-loopback` uses plaintext and connects only to "
        "loopback addresses.",
    )
    cluster_ca: AbsolutePath | None = Field(
        default=None, description="CA certificate of the cluster. Required with `mtls`."
    )
    cluster_cert: AbsolutePath | None = Field(
        default=None, description="Certificate from `clustercli pki issue`. Replacing it needs no restart."
    )
    cluster_key: AbsolutePath | None = Field(
        default=None, description="Private key of `cluster_cert`, with mode 0640 or stricter."
    )

    def cluster_hosts(self) -> tuple[HostPort, ...]:
        """Return the API addresses of the cluster hosts in configured order."""
        entries = self.cluster_hostname.split(",") if self.cluster_hostname else []
        return tuple(parse_host_port(entry, _API_PORT) for entry in entries)

    def cluster_credentials(self) -> CredentialFiles | None:
        """Return the mTLS files, or None if there is no cluster, mTLS is off or a file is not configured."""
        if self.cluster_security != "mtls" or not self.cluster_hostname:
            return None
        if not (self.cluster_ca and self.cluster_cert and self.cluster_key):
            return None
        return CredentialFiles(Path(self.cluster_ca), Path(self.cluster_cert), Path(self.cluster_key))

    def security_problems(self, role: Role, is_loopback: Callable[[str], bool]) -> Iterator[str]:
        """Check the `cluster_*` keys against `cluster_security`.

        Args:
            role: The certificate role to suggest in the error message.
            is_loopback: Returns True for a host to which plaintext is allowed.

        Yields:
            One `key: cause; fix` per problem.
        """
        paths = {key: getattr(self, key) for key in _TLS_KEYS}
        unset = [key for key, path in paths.items() if path == type(self).model_fields[key].default]
        if self.cluster_security == "mtls":
            if missing := [key for key in unset if paths[key] is None or not os.path.lexists(paths[key])]:
                default = paths[missing[0]]
                problem = f"is not set and its default {default} is missing" if default else "is missing"
                yield (
                    f"{missing[0]}: {problem}, but the cluster requires a certificate; set "
                    f"{', '.join(_TLS_KEYS)} to the files of `clustercli pki issue --role {role}`, or, for a "
                    "cluster on loopback addresses, cluster_security: insecure-loopback"
                )
            return
        for key, path in paths.items():
            if key not in unset:
                yield f"{key}: {path!r} is unused with cluster_security: insecure-loopback; remove one"
        if remote := [host.host for host in self.cluster_hosts() if not is_loopback(host.host)]:
            yield (
                f"cluster_hostname: {remote[0]} is not a loopback address, which cluster_security: "
                "insecure-loopback requires; use hosts in 127.0.0.0/8 or ::1, or use certificates"
            )
