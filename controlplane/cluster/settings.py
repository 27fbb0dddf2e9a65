"""Settings of awide-cluster, from `awide-cluster.env`, `adpcli_compat.env` and the environment."""

from __future__ import annotations

import os
import re
import shlex
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field
from pydantic_settings import SettingsConfigDict

from controlplane.base.addresses import (
    AddressError,
    HostPort,
    canonical_address,
    is_ip_address,
    is_loopback,
    parse_host_port,
)
from controlplane.base.config.env_file import read_env_file
from controlplane.base.config.errors import ConfigError
from controlplane.base.config.fields import (
    Address,
    AddressOrName,
    Port,
    Security,
    absolute_path,
    ip_address,
    socket_path,
)
from controlplane.base.config.settings import Settings
from controlplane.base.trusted_paths import require_trusted
from controlplane.health.identify import CardIdentifier
from controlplane.model.nvme import DEFAULT_CARD_LIMIT, DEFAULT_DWPD, MAX_CARD_LIMIT, MAX_DWPD, MIN_DWPD
from controlplane.security.pki import CERTIFICATE_DAYS, MAX_DAYS, PkiError, checked_name

DAY_SECONDS = 86400
DEFAULT_ADDRESS = "127.0.0.1"
ADDRESS_REMEDY = "run the installer again with --address IP, or set AWC_ADDRESS and restart the services"
FILES = ("awide-cluster.env", "adpcli_compat.env")
DOCKER = "docker"
MTLS = "mtls"
ETCD_IMAGE = "quay.io/coreos/etcd:v3.5.33"
HOST_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,251}[A-Za-z0-9])?", re.ASCII)
_IMAGE = re.compile(r"[a-z0-9][A-Za-z0-9._:/@-]{0,254}", re.ASCII)
_OBJECT_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,51}", re.ASCII)
_DEVICE = re.compile(r"[A-Za-z0-9_.-]{1,64}", re.ASCII)
# An NVMe serial is up to 20 printable characters. ',' (list separator) and '/' (etcd keys) are excluded.
_SERIAL = re.compile(r"[\x21-\x2b\x2d\x2e\x30-\x7e]{1,20}")


def _addresses(text: str) -> tuple[str, ...]:
    return tuple(sorted({ip_address(part.strip()) for part in text.split(",") if part.strip()}))


def _url(text: str) -> str:
    scheme, _, rest = text.partition("://")
    if scheme != "http":
        raise ValueError("is not an HTTP URL; write http://ADDRESS:PORT")
    try:
        return parse_host_port(rest.removesuffix("/")).url("http")
    except AddressError as error:
        raise ValueError(f"can't be used: {error}; write http://ADDRESS:PORT") from None


def _listen(text: str) -> HostPort:
    try:
        return parse_host_port(text)
    except AddressError as error:
        raise ValueError(f"can't be used: {error}; write ADDRESS:PORT") from None


def _command(text: str) -> tuple[str, ...]:
    try:
        words = tuple(shlex.split(text))
    except ValueError as error:
        raise ValueError(f"is not a command line ({error}); check its quotes") from None
    if not words or not words[0]:
        raise ValueError("has no command; name a program")
    return words


def _flag(text: str) -> bool:
    if text not in {"0", "1"}:
        raise ValueError("is not allowed; write 0 or 1")
    return text == "1"


def _serials(text: str) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        device, colon, serial = part.partition(":")
        if not colon or not _DEVICE.fullmatch(device) or not _SERIAL.fullmatch(serial):
            raise ValueError(f"has the invalid entry {part!r}; write DEVICE:SERIAL, as in xdp0:L0P0")
        if device in pairs or serial in pairs.values():
            raise ValueError(f"repeats a device or a serial in {part!r}; keep one of the entries")
        pairs[device] = serial
    return pairs


def _devices(text: str) -> frozenset[str]:
    devices = frozenset(filter(None, (part.strip() for part in text.split(","))))
    for device in sorted(devices):
        if not _DEVICE.fullmatch(device):
            raise ValueError(f"has the invalid entry {device!r}; write device names, as in xdp0,xdp1")
    return devices


def _matching(pattern: re.Pattern[str], expected: str) -> BeforeValidator:
    def validate(text: str) -> str:
        if not pattern.fullmatch(text):
            raise ValueError(f"can't be used; write {expected}")
        return text

    return BeforeValidator(validate)


def _setting(default: object, description: str, **options: Any) -> Any:
    """Declare a field. `default` is validated like a value from the settings file."""
    return Field(default, description=description, **options)


_AbsolutePath = Annotated[Path, BeforeValidator(lambda value: absolute_path(str(value)))]
_Command = Annotated[tuple[str, ...], BeforeValidator(_command)]
_Flag = Annotated[bool, BeforeValidator(_flag)]


class ClusterSettings(Settings):
    """Settings of one host. Each field's alias is its key in the settings files and the environment."""

    model_config = SettingsConfigDict(
        env_prefix="AWC_",
        alias_generator=lambda name: f"AWC_{name.upper()}",
        # Every value arrives as a string, so types are coerced. Lists are not written as JSON, so the
        # validators parse them instead of pydantic's decoder.
        strict=False,
        enable_decoding=False,
        validate_default=True,
    )

    # Host
    host: Annotated[str, _matching(HOST_NAME, "only letters, digits, '.', '-' and '_'")] = Field(
        default_factory=socket.gethostname,
        description="Name that identifies this host in the cluster. Defaults to the machine's host name.",
    )
    address: AddressOrName = _setting(
        DEFAULT_ADDRESS,
        "IP address or DNS name that this host advertises. With a DNS name, the IP address may change.",
    )
    configured_listen_address: Address | None = _setting(
        None,
        "IP address to listen on, if it is not AWC_ADDRESS. Cards that listen on this address are "
        "published under AWC_ADDRESS.",
        alias="AWC_LISTEN_ADDRESS",
    )
    api_port: Port = _setting(5000, "Port of the cluster API.")
    witness: _Flag = _setting("0", "Set to 1 on a host without cards.")
    state_dir: _AbsolutePath = _setting(
        "/etc/adp/awide-cluster/state",
        "Directory of `member.json`, outside AWC_DATA_DIR. Defaults to `state` in `--config-dir`.",
    )
    cycle_seconds: float = _setting(
        6, "Interval of card discovery and of the leader's cycle.", ge=0.1, le=3600
    )

    # etcd
    etcd_client_port: Port = _setting(2379, "etcd's client port.")
    etcd_peer_port: Port = _setting(2380, "etcd's peer port.")
    data_dir: _AbsolutePath = _setting("/var/lib/etcd", "etcd's data directory.")
    log_dir: _AbsolutePath = _setting(
        "/var/log/adp", "Directory of `etcd.log` (up to five 16 MB files) and `etcd.out` (panics)."
    )
    etcd_runner: Literal["process", "docker"] = _setting(
        "process", "Run etcd as a child `process` or as a `docker` container."
    )
    etcd_binary: _AbsolutePath | None = _setting(
        None, "Path of etcd 3.5.28 or newer. If unset, the virtual environment and then PATH are searched."
    )
    etcd_image: Annotated[str, _matching(_IMAGE, f"an image name such as {ETCD_IMAGE}")] = _setting(
        ETCD_IMAGE, "Image for the Docker runner. It must already be on the host."
    )
    docker_socket: _AbsolutePath = _setting("/var/run/docker.sock", "Socket of the Docker daemon.")
    etcd_quota_bytes: int = _setting(
        1 << 30,
        "Database size at which etcd rejects writes. Use the same value on every host.",
        ge=1 << 20,
        le=8 << 30,
    )

    # Membership
    learner_seconds: float = _setting(
        120, "Remove a learner that has not caught up within this time.", ge=1, le=86400
    )
    even_voters_seconds: float = _setting(
        120, "Turn one voter into a learner once the voter count has been even for this long.", ge=1, le=86400
    )
    bad_member_strikes: int = _setting(
        3,
        "Consecutive cycles a voter must be unresponsive before it can be removed.",
        alias="BAD_MEMBER_STRIKES",
        ge=1,
        le=1000,
    )

    # Cards
    card_cli: _Command = _setting("akv-softcard list --json", "Command that lists this host's cards as JSON.")
    card_limit: int = _setting(
        DEFAULT_CARD_LIMIT,
        "Card limit of a cluster that this host creates. Afterwards, use `clustercli cards limit`.",
        ge=DEFAULT_CARD_LIMIT,
        le=MAX_CARD_LIMIT,
    )
    dhchap_secret_file: _AbsolutePath | None = _setting(
        None, "File with the DH-HMAC-CHAP secret with which this host and the cards authenticate each other."
    )
    dhchap_ctrl_secret_file: _AbsolutePath | None = _setting(
        None, "File with the controller secret for hardware cards that use a separate secret."
    )
    insecure_skip_verify: Annotated[frozenset[str], BeforeValidator(_devices)] = _setting(
        "",
        "Hardware cards of this host that gateways use although they cannot prove their identity, for "
        "example `xdp0,xdp1`.",
    )
    allow_plain_tcp: bool = _setting(
        False, "Identify cards without TLS, unless a card requires it. Gateways have a setting of their own."
    )
    card_check_seconds: float = _setting(
        60,
        "Register a new, running card unverified if it has not responded to Identify within this time.",
        ge=0,
        le=86400,
    )
    hardware_dwpd: float = _setting(
        DEFAULT_DWPD,
        "Drive writes per day that hardware cards are rated for. Use the same value on every host.",
        ge=MIN_DWPD,
        le=MAX_DWPD,
    )
    xdp_serials: Annotated[Mapping[str, str], BeforeValidator(_serials)] = _setting(
        "", "Serials that override the card CLI's, for example `xdp0:L0P0,xdp1:L0P1`."
    )

    # Health
    metrics: Literal["prometheus", "exporters"] = _setting(
        "prometheus", "Read metrics through `prometheus` or directly from the `exporters`."
    )
    prometheus_url: Annotated[str, BeforeValidator(_url)] = _setting(
        "http://127.0.0.1:9090", "URL of this host's Prometheus, on loopback or AWC_ADDRESS."
    )
    monitoring_dir: _AbsolutePath = _setting(
        "/srv/docker/awide/monitoring",
        "Existing directory for the generated Prometheus configuration and ping targets.",
    )
    scrape_seconds: float = _setting(
        5, "Scrape interval. Samples older than three intervals are ignored.", ge=0.1, le=60
    )
    exporter_port: Port = _setting(7891, "Port of the card exporter or witness exporter.")
    ping_port: int = _setting(9427, "Port of the ping exporter, or 0 if this host runs none.", ge=0, le=65535)
    exporter_tls: _Flag = _setting("0", "Set to 1 on every host if the exporters serve HTTPS.")
    data_addresses: Annotated[tuple[str, ...], BeforeValidator(_addresses)] = _setting(
        "", "Comma-separated IP addresses of this host on the data network, besides those of its cards."
    )
    warmup_cycles: int = _setting(
        3,
        "Cycles during which a new leader marks no card sick or unknown and counts no strikes.",
        alias="LEADER_WARMUP_CYCLES",
        ge=0,
        le=1000,
    )

    # Security
    security: Security = _setting(
        MTLS, "`mtls`, or `insecure-loopback` for plaintext on one machine. Must match on every host."
    )
    pki_dir: _AbsolutePath = Field(
        default_factory=lambda fields: fields["state_dir"] / "pki",
        description="Directory of certificates and keys, outside AWC_DATA_DIR. Defaults to `pki` in "
        "AWC_STATE_DIR.",
    )
    exporter_tls_dir: _AbsolutePath = Field(
        default_factory=lambda fields: fields["state_dir"] / "exporter",
        description="Directory in which the service keeps a certificate for the exporters' `--tls-dir`. "
        "Defaults to `exporter` in AWC_STATE_DIR.",
    )
    admin_socket: Annotated[Path, BeforeValidator(socket_path)] = _setting(
        "/run/awide-cluster/admin.sock", "Unix socket for local administration under mTLS."
    )
    enroll_port: Port = _setting(5001, "Port where new hosts exchange a join token for a certificate.")
    certificate_seconds: int = _setting(
        CERTIFICATE_DAYS * DAY_SECONDS,
        "Default lifetime of certificates, and the limit for renewals. Use the same value on every host.",
        ge=20,
        le=MAX_DAYS * DAY_SECONDS,
    )

    # Kubernetes
    statefulset: Annotated[str, _matching(_OBJECT_NAME, "the name of a StatefulSet")] | None = _setting(
        None, "Name of this pod's StatefulSet. If set, the pods create and join a cluster automatically."
    )
    probes: Annotated[HostPort, BeforeValidator(_listen)] | None = _setting(
        None, "`ADDRESS:PORT` of `/livez`, and of `/readyz`, which passes once the etcd member is in service."
    )

    @property
    def certificate_days(self) -> float:
        return self.certificate_seconds / DAY_SECONDS

    @property
    def listen_address(self) -> str:
        return self.configured_listen_address or self.address

    def listen_endpoint(self, port: int) -> HostPort:
        return HostPort(self.listen_address, port)

    @property
    def api_endpoint(self) -> str:
        return str(HostPort(self.address, self.api_port))

    @property
    def exporter_endpoint(self) -> str:
        return str(HostPort(self.address, self.exporter_port))

    @property
    def ping_endpoint(self) -> str:
        """ADDRESS:PORT of the ping exporter. Empty if disabled, or on a witness without a data address."""
        if not self.ping_port or (self.witness and not self.data_addresses):
            return ""
        return str(HostPort(self.address, self.ping_port))

    @property
    def _scheme(self) -> str:
        return "https" if self.security == MTLS else "http"

    @property
    def client_url(self) -> str:
        return HostPort(self.address, self.etcd_client_port).url(self._scheme)

    @property
    def peer_url(self) -> str:
        return HostPort(self.address, self.etcd_peer_port).url(self._scheme)

    @property
    def listen_client_url(self) -> str:
        return self.listen_endpoint(self.etcd_client_port).url(self._scheme)

    @property
    def listen_peer_url(self) -> str:
        return self.listen_endpoint(self.etcd_peer_port).url(self._scheme)

    @property
    def addresses(self) -> dict[str, str]:
        """The endpoints that this host advertises in its etcd record."""
        return {
            "api": self.api_endpoint,
            "exporter": self.exporter_endpoint,
            "etcd_client": self.client_url,
            "etcd_peer": self.peer_url,
            **({"ping": self.ping_endpoint} if self.ping_endpoint else {}),
            **({"data": ",".join(self.data_addresses)} if self.data_addresses else {}),
            **({"metrics_scheme": "https"} if self.exporter_tls else {}),
        }

    @property
    def lacks_address(self) -> bool:
        """True if the host uses mTLS, but AWC_ADDRESS is still the default loopback address."""
        return self.security == MTLS and self.address == DEFAULT_ADDRESS

    def card_identifier(self) -> CardIdentifier:
        """Return an NVMe Identify client that authenticates with this host's DH-HMAC-CHAP secrets."""
        return CardIdentifier(
            dhchap_secret_file=self.dhchap_secret_file,
            dhchap_ctrl_secret_file=self.dhchap_ctrl_secret_file,
            allow_plain_tcp=self.allow_plain_tcp,
        )

    def problems(self) -> Iterator[str]:
        # The listen address must be an IP address: at startup, a DNS name may still resolve to the host's
        # previous address.
        if not is_ip_address(self.listen_address):
            yield f"AWC_ADDRESS: {self.address} is a name; set AWC_LISTEN_ADDRESS to this host's IP address"
        yield from _port_problems(self)
        if self.pki_dir.is_relative_to(self.exporter_tls_dir):
            yield "AWC_EXPORTER_TLS_DIR: contains AWC_PKI_DIR, which exporters must not read; move it"
        for key, directory in (("AWC_STATE_DIR", self.state_dir), ("AWC_PKI_DIR", self.pki_dir)):
            if directory.is_relative_to(self.data_dir):
                yield f"{key}: {directory} is inside AWC_DATA_DIR, so both would be lost together; move it"
                break  # One message is enough, because AWC_PKI_DIR is inside AWC_STATE_DIR by default.
        yield from _security_problems(self)
        if self.statefulset is not None:
            yield from _statefulset_problems(self)


def load_settings(config_dir: Path, environment: Mapping[str, str]) -> ClusterSettings:
    """Load and validate the settings. Empty values count as unset.

    Args:
        config_dir: Directory of the settings files. It must exist, but the files are optional.
        environment: Variables that override the files.

    Raises:
        ConfigError: A key is unknown or a value is invalid.
    """
    if not os.path.isdir(config_dir):
        raise ConfigError(str(config_dir)[:200], ["is not a directory; create it, or correct --config-dir"])
    document = {"AWC_STATE_DIR": str(config_dir.absolute() / "state"), **read_settings_files(config_dir)}
    return ClusterSettings.load(str(config_dir / "*.env"), document, _without_empty(environment))


def read_settings_files(config_dir: Path) -> dict[str, str]:
    """Return the values that the files set, without validating the values. Raises ConfigError."""
    values: dict[str, str] = {}
    for name in FILES:
        values |= _without_empty(read_env_file(config_dir / name))
    return values


def read_card_settings(config_dir: Path) -> tuple[str, Path]:
    """Return the IP address and the DH-HMAC-CHAP secret file with which this host's cards serve the cluster.

    Environment variables override the files, as they do for the cluster service. Other keys are not
    validated, so that an unrelated mistake cannot prevent the cards from starting.

    Raises:
        ConfigError: A file is unreadable, or the address or the secret is missing.
        OSError: Another user controls the directory.
    """
    values = read_settings_files(require_trusted(config_dir)) | _without_empty(os.environ)
    origin = str(config_dir / "*.env")
    if "AWC_DHCHAP_SECRET_FILE" not in values:
        raise ConfigError(origin, ["AWC_DHCHAP_SECRET_FILE: is missing; name the secret of the cards"])
    address = values.get("AWC_LISTEN_ADDRESS") or values.get("AWC_ADDRESS", DEFAULT_ADDRESS)
    try:
        return canonical_address(address), Path(values["AWC_DHCHAP_SECRET_FILE"])
    except AddressError as error:
        raise ConfigError(origin, [f"{error}; correct AWC_ADDRESS or AWC_LISTEN_ADDRESS"]) from None


def _without_empty(values: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in values.items() if value}


def _port_problems(settings: ClusterSettings) -> Iterator[str]:
    names = ["api_port", "etcd_client_port", "etcd_peer_port", "exporter_port", "ping_port"]
    if settings.security == MTLS:
        names.append("enroll_port")
    users: dict[int, str] = {}
    for name in names:
        key = f"AWC_{name.upper()}"
        port = getattr(settings, name)
        if users.setdefault(port, key) != key:
            yield f"{key}: {port} is also used as {users[port]}; give each its own port"


def _security_problems(settings: ClusterSettings) -> Iterator[str]:
    prometheus = parse_host_port(settings.prometheus_url.removeprefix("http://")).host
    if prometheus != settings.address and not is_loopback(prometheus):
        yield (
            f"AWC_PROMETHEUS_URL: {settings.prometheus_url} is neither a loopback address nor AWC_ADDRESS, "
            "so health metrics would cross the network unencrypted; use this host's own Prometheus"
        )
    if settings.security == MTLS:
        try:
            checked_name(settings.host)  # Certificate names have stricter rules.
        except PkiError as error:
            yield f"AWC_HOST: {error}"
        return
    if settings.exporter_tls:
        yield "AWC_EXPORTER_TLS: 1 requires AWC_SECURITY=mtls; change one of them"
    for key, address in (("AWC_ADDRESS", settings.address), ("AWC_LISTEN_ADDRESS", settings.listen_address)):
        if not is_loopback(address):
            yield (
                f"{key}: {address} is not a loopback address, and AWC_SECURITY=insecure-loopback serves "
                "without encryption; use an address of 127.0.0.0/8 or ::1, or AWC_SECURITY=mtls"
            )
            break


def _statefulset_problems(settings: ClusterSettings) -> Iterator[str]:
    if not re.fullmatch(rf"{settings.statefulset}-\d+", settings.host):
        yield f"AWC_HOST: {settings.host} is not a pod of AWC_STATEFULSET; set it to the pod's name"
    if not settings.address.startswith(f"{settings.host}."):
        yield f"AWC_ADDRESS: {settings.address} is not the pod's DNS name, which AWC_STATEFULSET requires"
    if settings.security != MTLS or settings.dhchap_secret_file is None:
        yield "AWC_STATEFULSET: requires AWC_SECURITY=mtls and AWC_DHCHAP_SECRET_FILE; set them"
