"""Agent settings, from `agent.yaml` and AKV_AGENT_* environment variables."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from controlplane.agent.engines.recipes import BUILT_IN, EngineRecipe, Variant
from controlplane.agent.shards.probes import ProbeConfig
from controlplane.base.addresses import HostPort, canonical_address, is_loopback, parse_host_port
from controlplane.base.config.errors import ConfigError, explain
from controlplane.base.config.strict_yaml import YamlError, load_mapping
from controlplane.base.identify import CardIdentifier
from controlplane.base.security.credentials import CredentialFiles, CredentialsError
from controlplane.base.security.pki import PkiError, Role, checked_name
from controlplane.model.catalogue import ENGINE_NAME

PREFIX = "AKV_AGENT_"
INSECURE_LOOPBACK = "insecure-loopback"
_LABEL = re.compile(r"[A-Za-z0-9_./-]{1,63}", re.ASCII)


def _absolute(text: str) -> str:
    if not text.startswith("/") or not text.isprintable():
        raise ValueError("is not an absolute path; begin it with /")
    return text


def _node(text: str) -> str:
    try:
        return checked_name(text)
    except PkiError as error:
        raise ValueError(f"can't be a node's name: {error}") from None


def _address(text: str) -> str:
    try:
        return canonical_address(text)
    except ValueError:
        raise ValueError("is not an IP address; use the address on which shards should serve") from None


def _hosts(text: str) -> str:
    entries = [entry.strip() for entry in text.split(",")]
    try:
        parsed = [parse_host_port(entry, 1) for entry in entries]
    except ValueError as error:
        raise ValueError(f"can't be used: {error}; write HOST,HOST:PORT,[IPV6]:PORT") from None
    if len(set(parsed)) != len(parsed):
        raise ValueError("names a host twice; name each host once")
    return text


def _labels(labels: dict[str, str]) -> dict[str, str]:
    for name, value in labels.items():
        if not _LABEL.fullmatch(name) or len(value) > 256:
            raise ValueError(f"has the label {name[:60]!r}; use short names of letters, digits and _ . / -")
    return labels


def _fabrics(fabrics: dict[str, list[str]]) -> dict[str, list[str]]:
    adapters = [hca for hcas in fabrics.values() for hca in hcas]
    duplicates = [hca for hca in adapters if adapters.count(hca) > 1]
    if duplicates:
        raise ValueError(f"has {duplicates[0]} on two fabrics; name each adapter once")
    return fabrics


_Path = Annotated[str, AfterValidator(_absolute)]


class _Strict(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid", frozen=True)


class WeightRootSettings(_Strict):
    """A directory that holds model weights."""

    path: _Path = Field(description="Absolute path of the directory.")
    shared: bool = Field(
        default=False,
        description="Other nodes use it too, so never delete from it. Implied on a network file system.",
    )


class VariantSettings(_Strict):
    """Build options for one variant of an engine."""

    pip_arguments: list[str] = Field(default=[], description="Extra arguments for `pip wheel`.")
    environment: dict[str, str] = Field(default={}, description="Environment variables for `pip wheel`.")


class EngineSettings(_Strict):
    """Recipe for a custom engine. `{version}` and `{env}` (its virtual environment) are substituted."""

    package: str = Field(description="Distribution whose installed version is verified.")
    requirement: str = Field(description="pip requirement, such as `mine=={version}`.")
    command: list[str] = Field(
        min_length=1, description="Command that runs the engine. The profile's arguments are appended."
    )
    probe: list[str] = Field(min_length=1, description="Command that must exit with 0 after installation.")
    pip_arguments: list[str] = Field(default=[], description="Extra arguments for `pip wheel`.")
    requirements: str = Field(
        default="", description="Path of a hash-pinned requirements file that replaces `requirement`."
    )
    variants: dict[str, VariantSettings] = Field(
        default={}, description="Build variants by name, such as `cpu` and `cuda`."
    )


class AgentConfig(_Strict):
    """Contents of `agent.yaml`."""

    node_id: Annotated[str, AfterValidator(_node)] = Field(
        description="Node name. With mTLS it must match the name in the certificate."
    )
    address: Annotated[str, AfterValidator(_address)] = Field(
        description="IP address on which this node's shards serve."
    )
    cluster_hostname: Annotated[str, AfterValidator(_hosts)] = Field(
        description="Comma-separated cluster hosts: `host`, `host:port` or `[ipv6]:port`."
    )
    cluster_api_port: int = Field(
        default=5000, ge=1, le=65535, description="Port for cluster hosts listed without one."
    )
    cluster_ca: _Path | None = Field(default=None, description="Cluster CA certificate. Required for mTLS.")
    cluster_cert: _Path | None = Field(
        default=None,
        description="Agent certificate from `clustercli pki issue`. Reloaded on each connection.",
    )
    cluster_key: _Path | None = Field(
        default=None, description="Private key of the certificate, with mode 0600."
    )
    cluster_security: Literal["mtls", "insecure-loopback"] = Field(
        default="mtls", description="`insecure-loopback` disables TLS and allows only loopback hosts."
    )
    state_dir: _Path = Field(
        default="/var/lib/akv/agent", description="Directory for shard state, logs and the agent's lock."
    )
    engines_dir: _Path = Field(
        default="/var/lib/akv/engines", description="Directory for the engines' virtual environments."
    )
    kept_engine_versions: int = Field(
        default=2, ge=0, le=100, description="Unused old versions to keep per engine."
    )
    engines: dict[str, EngineSettings] = Field(
        default={}, description="Custom engine recipes by name. They override built-in ones."
    )
    weight_roots: list[WeightRootSettings] = Field(
        default=[],
        max_length=32,
        description="Directories with model weights. Downloads go to the first non-shared one.",
    )
    gateway_socket: _Path | None = Field(
        default=None,
        description="Gateway socket, passed as AKV_GATEWAY_SOCKET to shards with `gateway: true`.",
    )
    labels: Annotated[dict[str, str], AfterValidator(_labels)] = Field(
        default={}, description="Free-form labels reported with the node."
    )
    fabrics: Annotated[dict[str, list[str]], AfterValidator(_fabrics)] = Field(
        default={},
        description="Adapters by fabric name. Others are on `ib-<subnet prefix>` or `roce-<IP subnet>`.",
    )
    perftest_install: list[str] = Field(
        default=[],
        max_length=64,
        description="Command that installs `ib_write_bw` if a bandwidth test finds it missing.",
    )
    dhchap_secret_file: _Path | None = Field(
        default=None, description="DH-HMAC-CHAP secret with which `doctor --node` connects to the cards."
    )
    cgroup_root: _Path | None = Field(
        default=None, description="Delegated cgroup v2 directory. Memory limits are not enforced without it."
    )
    shard_log_size: int = Field(
        default=2**24, ge=4096, le=2**32, description="Size in bytes at which a shard's log is rotated."
    )
    shard_log_files: int = Field(default=4, ge=1, le=100, description="Log files to keep per shard.")
    heartbeat_ms: int = Field(
        default=5000,
        ge=50,
        le=60_000,
        description="GPU and port sampling interval, and heartbeat interval if the leader sets none.",
    )
    health_interval_ms: int = Field(
        default=10_000,
        ge=100,
        le=3_600_000,
        description="Interval between liveness probes, reduced by up to half by jitter.",
    )
    health_deadline_ms: int = Field(
        default=30_000, ge=100, le=3_600_000, description="Timeout of one liveness probe."
    )
    health_misses: int = Field(
        default=6,
        ge=0,
        le=1000,
        description="Consecutive probe failures after which an engine is stopped. 0 disables probing.",
    )
    sys_root: _Path = Field(default="/sys", description="Mount point of the host's sysfs.")
    proc_root: _Path = Field(default="/proc", description="Mount point of the host's procfs.")

    def hosts(self) -> tuple[HostPort, ...]:
        entries = self.cluster_hostname.split(",")
        return tuple(parse_host_port(entry.strip(), self.cluster_api_port) for entry in entries)

    def credentials(self) -> CredentialFiles | None:
        """Return the TLS files, or None in insecure mode."""
        if self.cluster_ca is None or self.cluster_cert is None or self.cluster_key is None:
            return None
        return CredentialFiles(Path(self.cluster_ca), Path(self.cluster_cert), Path(self.cluster_key))

    def card_identifier(self) -> CardIdentifier:
        secret = self.dhchap_secret_file
        return CardIdentifier(dhchap_secret_file=Path(secret) if secret else None)

    def probe_config(self) -> ProbeConfig:
        return ProbeConfig(self.health_interval_ms / 1000, self.health_deadline_ms / 1000, self.health_misses)

    def engine_recipes(self) -> dict[str, EngineRecipe]:
        """Return the built-in and configured recipes. Configured ones take precedence."""
        return dict(BUILT_IN) | {name: _recipe(name, entry) for name, entry in self.engines.items()}


def _recipe(name: str, entry: EngineSettings) -> EngineRecipe:
    return EngineRecipe(
        name=name,
        package=entry.package,
        requirement=entry.requirement,
        command=tuple(entry.command),
        probe=tuple(entry.probe),
        pip_arguments=tuple(entry.pip_arguments),
        requirements=entry.requirements,
        variants={
            variant: Variant(tuple(value.pip_arguments), value.environment)
            for variant, value in entry.variants.items()
        },
    )


def load_agent_config(path: Path, environment: Mapping[str, str]) -> AgentConfig:
    """Load and validate the settings, including the certificate.

    Args:
        path: The YAML file.
        environment: AKV_AGENT_<KEY> variables override scalar keys of the file.

    Raises:
        ConfigError: Lists the problems found.
    """
    origin = path.name
    try:
        document = load_mapping(path)
    except YamlError as error:
        raise ConfigError(str(path), [str(error)]) from error
    document |= _overrides(environment)
    try:
        config = AgentConfig.model_validate(document)
    except ValidationError as error:
        keys = [*AgentConfig.model_fields, *WeightRootSettings.model_fields, *EngineSettings.model_fields]
        raise ConfigError(origin, explain(error, keys, {})) from error
    problems = [*_security_problems(config), *_directory_problems(config), *_engine_problems(config)]
    if problems:
        raise ConfigError(origin, problems)
    return config


def _overrides(environment: Mapping[str, str]) -> dict[str, Any]:
    overrides: dict[str, Any] = {}
    for name, text in environment.items():
        if not name.startswith(PREFIX):
            continue
        key = name.removeprefix(PREFIX).lower()
        entry = AgentConfig.model_fields.get(key)
        if entry is None:
            raise ConfigError(name, [f"{text[:80]!r}: the agent has no setting {key}; unset it"])
        kind = type(entry.default)
        if kind in {list, dict}:
            raise ConfigError(name, [f"{key} has more than one value; write it in the file"])
        number = kind is int and text.isascii() and text.isdecimal()
        overrides[key] = int(text) if number else text
    return overrides


def _security_problems(config: AgentConfig) -> list[str]:
    tls_files = [config.cluster_ca, config.cluster_cert, config.cluster_key]
    if config.cluster_security == INSECURE_LOOPBACK:
        if any(tls_files):
            return ["cluster_security: insecure-loopback conflicts with a certificate; remove one of the two"]
        remote = [str(host) for host in config.hosts() if not is_loopback(host.host)]
        if remote:
            return [f"cluster_hostname: {remote[0]} is not loopback, as insecure-loopback requires; use TLS"]
        return []
    if not all(tls_files):
        return [
            "cluster_ca, cluster_cert and cluster_key: not all are set; name the three files from "
            "`clustercli pki issue`, or write cluster_security: insecure-loopback for a test on one machine"
        ]
    return _certificate_problems(config)


def _certificate_problems(config: AgentConfig) -> list[str]:
    files = config.credentials()
    assert files is not None
    try:
        identity = files.load().identity
    except CredentialsError as error:
        return [f"cluster_cert: {error}"]
    if identity.role is not Role.AGENT:
        return [f"cluster_cert: {config.cluster_cert!r} belongs to {identity}; use an agent certificate"]
    if identity.name != config.node_id:
        return [
            f"node_id: {config.node_id!r} is not the certificate's name, {identity.name!r}; make them equal"
        ]
    return []


def _directory_problems(config: AgentConfig) -> list[str]:
    """Reject nested directories, so that cleaning up one cannot delete files from another."""
    directories = {"state_dir": config.state_dir, "engines_dir": config.engines_dir}
    directories |= {
        f"weight_roots[{number}].path": root.path for number, root in enumerate(config.weight_roots)
    }
    problems = []
    for key, text in directories.items():
        for other, parent in directories.items():
            if key != other and Path(text).is_relative_to(parent) and (text != parent or key > other):
                problems.append(f"{key}: {text!r} is inside {other}, {parent!r}; use separate directories")
    return problems


def _engine_problems(config: AgentConfig) -> list[str]:
    return [
        f"engines.{name[:60]}: is not the name of an engine; use lower case letters, digits, _ and -"
        for name in config.engines
        if not ENGINE_NAME.fullmatch(name)
    ]
