"""Agent settings, from `agent.yaml` and AKV_AGENT_* environment variables."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, Field
from pydantic_settings import SettingsConfigDict

from controlplane.base.addresses import is_loopback
from controlplane.base.config.fields import AbsolutePath, Address
from controlplane.base.config.settings import Section
from controlplane.fleet.agent.engines.recipes import BUILT_IN, EngineRecipe
from controlplane.fleet.agent.shards.probes import ProbeConfig
from controlplane.fleet.catalogue import ENGINE_NAME
from controlplane.health.identify import CardIdentifier
from controlplane.security.cluster_client import ClusterClientSettings, HostList
from controlplane.security.credentials import CredentialsError
from controlplane.security.pki import PkiError, Role, checked_name


def _node(text: str) -> str:
    try:
        return checked_name(text)
    except PkiError as error:
        raise ValueError(f"can't be a node's name: {error}") from None


def _fabrics(fabrics: dict[str, list[str]]) -> dict[str, list[str]]:
    adapters = [hca for hcas in fabrics.values() for hca in hcas]
    duplicates = [hca for hca in adapters if adapters.count(hca) > 1]
    if duplicates:
        raise ValueError(f"has {duplicates[0]} on two fabrics; name each adapter once")
    return fabrics


class WeightRootSettings(Section):
    """A directory that holds model weights."""

    path: AbsolutePath = Field(description="Absolute path of the directory.")
    shared: bool = Field(
        default=False,
        description="Other nodes use the directory, so never delete from it. Implied on a network mount.",
    )


class AgentConfig(ClusterClientSettings):
    """Contents of `agent.yaml`."""

    model_config = SettingsConfigDict(env_prefix="AKV_AGENT_")

    node_id: Annotated[str, AfterValidator(_node)] = Field(
        description="Node name. With mTLS it must match the name in the certificate."
    )
    address: Address = Field(description="IP address on which this node's shards serve.")
    cluster_hostname: HostList = Field(
        description=ClusterClientSettings.model_fields["cluster_hostname"].description
    )
    state_dir: AbsolutePath = Field(
        default="/var/lib/akv/agent", description="Directory for shard state, logs and the agent's lock."
    )
    engines_dir: AbsolutePath = Field(
        default="/var/lib/akv/engines", description="Directory for the engines' virtual environments."
    )
    engines: dict[str, EngineRecipe] = Field(
        default={}, description="Custom engine recipes by name. They override built-in recipes."
    )
    weight_roots: list[WeightRootSettings] = Field(
        default=[],
        max_length=32,
        description="Directories with model weights. Downloads go to the first non-shared directory.",
    )
    gateway_socket: AbsolutePath | None = Field(
        default=None,
        description="The local gateway's socket. Profiles with `gateway: true` require this setting.",
    )
    fabrics: Annotated[dict[str, list[str]], AfterValidator(_fabrics)] = Field(
        default={},
        description="Adapters by fabric name. Default name: `ib-<subnet prefix>` or `roce-<IP subnet>`.",
    )
    perftest_install: list[str] = Field(
        default=[],
        max_length=64,
        description="Command that installs `ib_write_bw` if a bandwidth test finds it missing.",
    )
    dhchap_secret_file: AbsolutePath | None = Field(
        default=None, description="DH-HMAC-CHAP secret with which `doctor --node` connects to the cards."
    )
    dhchap_ctrl_secret_file: AbsolutePath | None = Field(
        default=None, description="Controller secret, for hardware cards that have their own secret."
    )
    allow_plain_tcp: bool = Field(
        default=False,
        description="`doctor --node` connects to the cards without TLS, unless a card requires it.",
    )
    cgroup_root: AbsolutePath | None = Field(
        default=None, description="Delegated cgroup v2 directory. Memory limits are not enforced without it."
    )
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
        description="Consecutive liveness probe failures that stop an engine. 0 disables the probe.",
    )
    sys_root: AbsolutePath = Field(default="/sys", description="Mount point of the host's sysfs.")
    proc_root: AbsolutePath = Field(default="/proc", description="Mount point of the host's procfs.")

    def problems(self) -> Iterator[str]:
        yield from self.security_problems(Role.AGENT, is_loopback)
        yield from (*_certificate_problems(self), *_directory_problems(self), *_engine_problems(self))

    def card_identifier(self) -> CardIdentifier:
        host, controller = self.dhchap_secret_file, self.dhchap_ctrl_secret_file
        return CardIdentifier(
            dhchap_secret_file=Path(host) if host else None,
            dhchap_ctrl_secret_file=Path(controller) if controller else None,
            allow_plain_tcp=self.allow_plain_tcp,
        )

    def probe_config(self) -> ProbeConfig:
        return ProbeConfig(self.health_interval_ms / 1000, self.health_deadline_ms / 1000, self.health_misses)

    def engine_recipes(self) -> dict[str, EngineRecipe]:
        """Return all engine recipes. A configured recipe overrides a built-in recipe of the same name."""
        return {**BUILT_IN, **self.engines}


def _certificate_problems(config: AgentConfig) -> list[str]:
    files = config.cluster_credentials()
    if files is None:
        return []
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
    """Reject nested directories, because cleaning up the outer directory could delete the inner one."""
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
