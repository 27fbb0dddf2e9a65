"""Settings of awide-cluster, from `awide-cluster.env`, `adpcli_compat.env` and the environment."""

from __future__ import annotations

import difflib
import re
import shlex
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from controlplane.base.addresses import (
    AddressError,
    HostPort,
    canonical_address,
    is_loopback,
    parse_host_port,
)
from controlplane.base.files import NotReadableError, read_bounded
from controlplane.base.security.pki import CERTIFICATE_DAYS, MAX_DAYS, PkiError, checked_name

MAX_FILE_BYTES = 1 << 16
DAY_SECONDS = 86400

_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)

MAIN_FILE = "awide-cluster.env"
SERIALS_FILE = "adpcli_compat.env"
PROCESS, DOCKER = "process", "docker"
UNIX_PATH_BYTES = 107
INSECURE_LOOPBACK, MTLS = "insecure-loopback", "mtls"
ETCD_IMAGE = "quay.io/coreos/etcd:v3.5.30"
HOST_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9._-]{0,251}[A-Za-z0-9])?", re.ASCII)
_IMAGE = re.compile(r"[a-z0-9][A-Za-z0-9._:/@-]{0,254}", re.ASCII)
_CONTAINER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{1,127}", re.ASCII)
_DEVICE = re.compile(r"[A-Za-z0-9_.-]{1,64}", re.ASCII)
# An NVMe serial is up to 20 printable characters. ',' (list separator) and '/' (etcd keys) are excluded.
_SERIAL = re.compile(r"[\x21-\x2b\x2d\x2e\x30-\x7e]{1,20}")


class SettingsError(ValueError):
    """A setting is invalid. The message names the key, the value and the fix."""


def read_env_file(path: Path) -> dict[str, str]:
    """Parse a systemd-style file of `KEY=VALUE` lines. A missing file counts as empty.

    Blank lines, `#` and `;` comments, `export` and quotes are supported.

    Raises:
        SettingsError: The file is unreadable, a line is malformed, or a key is set twice.
    """
    try:
        text = read_bounded(path, MAX_FILE_BYTES).decode("utf-8")
    except FileNotFoundError:
        return {}
    except NotReadableError as error:
        raise SettingsError(f"{path} {error}") from error
    except (OSError, UnicodeDecodeError) as error:
        raise SettingsError(f"cannot read {path} ({error}): it must be a readable UTF-8 file") from error
    values: dict[str, str] = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), start=1):
        if not line or line[0] in "#;":
            continue
        key, value = _parse_assignment(line, f"{path}:{number}")
        if key in values:
            raise SettingsError(f"{path}:{number}: {key} is set twice; keep one of the lines")
        values[key] = value
    return values


def _parse_assignment(line: str, location: str) -> tuple[str, str]:
    key, equals, raw = line.removeprefix("export ").partition("=")
    key, value = key.strip(), raw.strip()
    if not equals or not _KEY.fullmatch(key):
        raise SettingsError(f"{location}: {line[:60]!r} is not a KEY=VALUE line; correct or remove it")
    if value[:1] not in {'"', "'"}:
        return key, value
    try:
        words = shlex.split(value)
    except ValueError as error:
        raise SettingsError(f"{location}: the value of {key} has unbalanced quotes ({error})") from error
    if len(words) != 1:
        raise SettingsError(f"{location}: {key} has text after its closing quote; quote the whole value")
    return key, words[0]


def _address(text: str) -> str:
    try:
        return canonical_address(text)
    except AddressError as error:
        raise ValueError(f"{error}; use this host's IP address, not a name") from None


def _addresses(text: str) -> tuple[str, ...]:
    return tuple(sorted({_address(part.strip()) for part in text.split(",") if part.strip()}))


def _url(text: str) -> str:
    scheme, _, rest = text.partition("://")
    if scheme != "http":
        raise ValueError("expected http://ADDRESS:PORT")
    try:
        return parse_host_port(rest.removesuffix("/")).url("http")
    except AddressError as error:
        raise ValueError(f"{error}; expected http://ADDRESS:PORT") from None


def _absolute_path(text: str) -> Path:
    path = Path(text)
    if not text.isprintable():
        raise ValueError("the path contains unprintable characters")
    if not path.is_absolute():
        raise ValueError("relative path; use an absolute one")
    return path


def _socket_path(text: str) -> Path:
    path = _absolute_path(text)
    if len(text.encode()) > UNIX_PATH_BYTES:
        raise ValueError(f"Unix socket paths are limited to {UNIX_PATH_BYTES} bytes; choose a shorter one")
    return path


def _command(text: str) -> tuple[str, ...]:
    try:
        words = tuple(shlex.split(text))
    except ValueError as error:
        raise ValueError(f"invalid command line ({error}); check its quotes") from None
    if not words or not words[0]:
        raise ValueError("no command given")
    return words


def _flag(text: str) -> bool:
    if text not in {"0", "1"}:
        raise ValueError("expected 0 or 1")
    return text == "1"


def _security(text: str) -> str:
    if text not in {INSECURE_LOOPBACK, MTLS}:
        raise ValueError(
            f"use AWC_SECURITY={MTLS}, or AWC_SECURITY={INSECURE_LOOPBACK} for plaintext on loopback "
            "addresses"
        )
    return text


def _serials(text: str) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        device, colon, serial = part.partition(":")
        if not colon or not _DEVICE.fullmatch(device) or not _SERIAL.fullmatch(serial):
            raise ValueError(f"{part!r} is not DEVICE:SERIAL, as in xdp0:L0P0")
        if device in pairs or serial in pairs.values():
            raise ValueError(f"{part!r} repeats a device or a serial: keep one of the entries")
        pairs[device] = serial
    return pairs


def _matching(pattern: re.Pattern[str], expected: str) -> BeforeValidator:
    def validate(text: str) -> str:
        if not pattern.fullmatch(text):
            raise ValueError(f"expected {expected}")
        return text

    return BeforeValidator(validate)


def _setting(default: object, description: str, **options: Any) -> Any:
    """Declare a field. `default` is validated like a value from the settings file."""
    return Field(default, description=description, **options)


_Port = Annotated[int, Field(ge=1, le=65535)]
_AbsolutePath = Annotated[Path, BeforeValidator(_absolute_path)]
_Command = Annotated[tuple[str, ...], BeforeValidator(_command)]
_Flag = Annotated[bool, BeforeValidator(_flag)]
_NAME_CHARACTERS = "only letters, digits, '.', '-' and '_'"


class ClusterSettings(BaseModel):
    """Settings of one host. Each field's alias is its key in the settings files and the environment."""

    model_config = ConfigDict(
        frozen=True, validate_default=True, alias_generator=lambda name: f"AWC_{name.upper()}"
    )

    # Host
    host: Annotated[str, _matching(HOST_NAME, _NAME_CHARACTERS)] = Field(
        default_factory=socket.gethostname,
        description="Name that identifies this host in the cluster. Defaults to the machine's host name.",
    )
    address: Annotated[str, BeforeValidator(_address)] = _setting(
        "127.0.0.1", "IP address to listen on and to advertise to other hosts."
    )
    api_port: _Port = _setting(5000, "Port of the cluster API.")
    witness: _Flag = _setting("0", "Set to 1 on a host without cards.")
    state_dir: _AbsolutePath = _setting(
        "/etc/adp/awide-cluster/state",
        "Directory of `member.json`, outside AWC_DATA_DIR. The default follows `--config-dir`.",
    )
    cycle_seconds: float = _setting(
        6, "Interval of card discovery and of the leader's cycle.", ge=0.1, le=3600
    )
    agent_write_seconds: float = _setting(
        30, "Disconnect a node agent that accepts no message for this long.", ge=1, le=3600
    )

    # etcd
    etcd_client_port: _Port = _setting(2379, "etcd's client port.")
    etcd_peer_port: _Port = _setting(2380, "etcd's peer port.")
    data_dir: _AbsolutePath = _setting("/var/lib/etcd", "etcd's data directory.")
    log_dir: _AbsolutePath = _setting(
        "/var/log/adp", "Directory of `etcd.log` (up to five 16 MB files) and `etcd.out` (panics)."
    )
    etcd_runner: Literal["process", "docker"] = _setting(
        PROCESS, "Run etcd as a child `process` or as a `docker` container."
    )
    etcd_binary: _AbsolutePath | None = _setting(
        None, "Path of etcd 3.5.28 or newer. If unset, the virtual environment and then PATH are searched."
    )
    etcd_image: Annotated[str, _matching(_IMAGE, f"an image name such as {ETCD_IMAGE}")] = _setting(
        ETCD_IMAGE, "Image for the Docker runner. It must already be on the host."
    )
    etcd_container: Annotated[
        str, _matching(_CONTAINER, f"{_NAME_CHARACTERS}, starting with a letter or digit")
    ] = _setting("etcd", "Container name for the Docker runner.")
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
    card_check: _Command = _setting("akv-nvme", "Program that reads a card's serial with NVMe Identify.")
    dhchap_secret_file: _AbsolutePath | None = _setting(
        None, "File with the DH-HMAC-CHAP secret for cards that require authentication."
    )
    card_check_seconds: float = _setting(
        60,
        "Register a new, running card unverified if it has not responded to Identify within this time.",
        ge=0,
        le=86400,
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
    exporter_port: _Port = _setting(7891, "Port of the card exporter or witness exporter.")
    ping_port: _Port = _setting(9427, "Port of the ping exporter.")
    exporter_tls: _Flag = _setting("0", "Set to 1 on every host if the exporters serve HTTPS.")
    data_addresses: Annotated[tuple[str, ...], BeforeValidator(_addresses)] = _setting(
        "", "Comma-separated IP addresses of this host on the data network, besides those of its cards."
    )
    ping_loss_percent: float = _setting(
        50, "Packet loss at which a path counts as down. Below half of this it counts as up.", ge=1, le=100
    )
    warmup_cycles: int = _setting(
        3,
        "Cycles during which a new leader marks no card sick or unknown and counts no strikes.",
        alias="LEADER_WARMUP_CYCLES",
        ge=0,
        le=1000,
    )

    # Security
    security: Annotated[str, BeforeValidator(_security)] = _setting(
        MTLS, "`mtls`, or `insecure-loopback` for plaintext on one machine. Must match on every host."
    )
    pki_dir: _AbsolutePath = _setting(
        "/etc/adp/awide-cluster/state/pki",
        "Directory of certificates and keys, outside AWC_DATA_DIR. The default follows AWC_STATE_DIR.",
    )
    admin_socket: Annotated[Path, BeforeValidator(_socket_path)] = _setting(
        "/run/awide-cluster/admin.sock", "Unix socket for local administration under mTLS."
    )
    enroll_port: _Port = _setting(5001, "Port where new hosts exchange a join token for a certificate.")
    certificate_seconds: int = _setting(
        CERTIFICATE_DAYS * DAY_SECONDS,
        "Default lifetime of certificates, and the limit for renewals. Use the same value on every host.",
        ge=20,
        le=MAX_DAYS * DAY_SECONDS,
    )

    @property
    def certificate_days(self) -> float:
        return self.certificate_seconds / DAY_SECONDS

    @property
    def api_endpoint(self) -> str:
        return str(HostPort(self.address, self.api_port))

    @property
    def exporter_endpoint(self) -> str:
        return str(HostPort(self.address, self.exporter_port))

    @property
    def ping_endpoint(self) -> str:
        """ADDRESS:PORT of the host's ping exporter; empty for a witness without a data address."""
        if self.witness and not self.data_addresses:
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


KEYS = {str(field.alias): field for field in ClusterSettings.model_fields.values()}


def load_settings(config_dir: Path, environment: Mapping[str, str]) -> ClusterSettings:
    """Load and validate the settings. Empty values count as unset.

    Args:
        config_dir: Directory of the settings files. It must exist, but the files are optional.
        environment: Variables that override the files.

    Raises:
        SettingsError: A key is unknown or a value is invalid.
    """
    if not _is_directory(config_dir):
        raise SettingsError(
            f"--config-dir {str(config_dir)[:200]} is not a directory: create it, or correct the path"
        )
    values = {"AWC_HOST": socket.gethostname(), "AWC_STATE_DIR": str(config_dir.absolute() / "state")}
    for name in (MAIN_FILE, SERIALS_FILE):
        file_values = read_env_file(config_dir / name)
        _reject_unknown_keys(file_values, config_dir / name)
        values |= {key: value for key, value in file_values.items() if value}
    values |= {key: environment[key] for key in KEYS if environment.get(key)}
    values.setdefault("AWC_PKI_DIR", str(Path(values["AWC_STATE_DIR"]) / "pki"))
    try:
        settings = ClusterSettings.model_validate(values)
    except ValidationError as error:
        raise SettingsError(_describe(error)) from None
    _cross_check(settings)
    return settings


def _describe(error: ValidationError) -> str:
    """Format the first validation error as one line with the key, the value and the fix."""
    first = error.errors()[0]
    key = str(first["loc"][0])
    message = first["msg"].removeprefix("Value error, ").replace("Input should be", "expected")
    schema = ClusterSettings.model_json_schema()["properties"][key]
    if "minimum" in schema:
        kind = "a whole number" if schema["type"] == "integer" else "a number"
        message = f"expected {kind} from {schema['minimum']} to {schema['maximum']}"
    return f"{key}={first['input']!r}: {message}"


def _is_directory(path: Path) -> bool:
    try:
        return path.is_dir()
    except (OSError, ValueError):  # the path is too long or contains a NUL
        return False


def _reject_unknown_keys(file_values: Mapping[str, str], path: Path) -> None:
    for key in file_values:
        if key not in KEYS:
            suggestions = difflib.get_close_matches(key, sorted(KEYS), n=1)
            hint = f"did you mean {suggestions[0]}?" if suggestions else "remove the line"
            raise SettingsError(f"{path}: {key} is not a setting of awide-cluster; {hint}")


def _cross_check(settings: ClusterSettings) -> None:
    ports = {
        "AWC_API_PORT": settings.api_port,
        "AWC_ETCD_CLIENT_PORT": settings.etcd_client_port,
        "AWC_ETCD_PEER_PORT": settings.etcd_peer_port,
        "AWC_EXPORTER_PORT": settings.exporter_port,
        "AWC_PING_PORT": settings.ping_port,
        "AWC_ENROLL_PORT": settings.enroll_port if settings.security == MTLS else 0,
    }
    if len(set(ports.values())) != len(ports):
        used = ", ".join(f"{name}={port}" for name, port in ports.items() if port)
        raise SettingsError(f"{used}: give each its own port")
    for name, directory in (("AWC_STATE_DIR", settings.state_dir), ("AWC_PKI_DIR", settings.pki_dir)):
        if directory == settings.data_dir or settings.data_dir in directory.parents:
            raise SettingsError(
                f"{name}={directory} is inside AWC_DATA_DIR, so both would be lost together: choose another "
                "directory"
            )
    _check_prometheus(settings)
    if settings.exporter_tls and settings.security != MTLS:
        raise SettingsError(f"AWC_EXPORTER_TLS=1 requires AWC_SECURITY={MTLS}: change one of them")
    if settings.security == MTLS:
        _check_name(settings.host)
    elif not is_loopback(settings.address):
        raise SettingsError(
            f"AWC_ADDRESS={settings.address} is not a loopback address, and AWC_SECURITY={INSECURE_LOOPBACK} "
            f"serves without encryption: use an address of 127.0.0.0/8 or ::1, or AWC_SECURITY={MTLS}"
        )


def _check_prometheus(settings: ClusterSettings) -> None:
    host = parse_host_port(settings.prometheus_url.removeprefix("http://")).host
    if host != settings.address and not is_loopback(host):
        raise SettingsError(
            f"AWC_PROMETHEUS_URL={settings.prometheus_url} is neither a loopback address nor AWC_ADDRESS, "
            "so health metrics would cross the network unencrypted: use this host's own Prometheus"
        )


def _check_name(host: str) -> None:
    """Check the host name against the stricter rules for certificate names."""
    try:
        checked_name(host)
    except PkiError as error:
        raise SettingsError(f"AWC_HOST: {error}") from None
