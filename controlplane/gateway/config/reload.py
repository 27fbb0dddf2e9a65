"""Reloads `gateway.yaml` and its secret and certificate files, on request and when a file changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

from controlplane.base.files import file_version
from controlplane.base.logging import configure_logging, get_logger
from controlplane.base.tasks import take_event
from controlplane.gateway.config.schema import ConfigError, GatewayConfig, load_gateway_config

# The files are polled, because Kubernetes replaces a mounted ConfigMap or Secret without sending a signal.
WATCH_SECONDS = 5.0
_LOG_SETTINGS = frozenset({"log_level", "log_format"})
RELOADABLE = _LOG_SETTINGS | {"storage_devices"}

# Puts a configuration into effect, or raises ConfigError.
Apply = Callable[[GatewayConfig], Awaitable[None]]

log = get_logger("config")


class ConfigSource:
    """The configuration of a running gateway process.

    Args:
        program: The name in the log, or None if the caller configures the log itself.
        path: The `gateway.yaml`.

    Attributes:
        config: The settings in effect.
        reload_failed: True if the latest reload was rejected.

    Raises:
        ConfigError: The file is unreadable or invalid.
    """

    def __init__(self, program: str | None, path: Path) -> None:
        self.path = path
        self.reload_failed = False
        self._program = program
        self._requested = asyncio.Event()
        # Record each file's version before reading the file, so that a concurrent change triggers a reload.
        self._versions = {path: file_version(path)}
        self.config = config = load_gateway_config(path)
        credentials = (config.cluster_ca, config.cluster_cert, config.cluster_key)
        named = (config.namespace_secrets, config.dhchap_secret_file, *credentials)
        self._versions |= {Path(name): file_version(Path(name)) for name in named if name}

    def configure_logging(self) -> None:
        if self._program is None:
            return
        level = self.config.log_level
        configure_logging(
            self._program, fmt=self.config.log_format, level=level, limit_repeats=level != "debug"
        )

    def request_reload(self) -> None:
        """Make `watch` reload now, even if no file has changed. Must be called on the event loop."""
        self._requested.set()

    async def watch(self, apply: Apply) -> None:
        """Reload until cancelled, on request or within `WATCH_SECONDS` of a change to a file.

        Only the `RELOADABLE` settings change. An invalid file is logged and changes nothing.

        Args:
            apply: Puts the new configuration into effect, before `config` changes. If it raises ConfigError,
                the reload is rejected and retried.
        """
        while True:
            requested = await take_event(self._requested, WATCH_SECONDS)
            versions = {path: file_version(path) for path in self._versions}
            triggered = requested or versions != self._versions
            self._versions = versions
            # A failure is retried because it may be temporary, as with a certificate that is not valid yet.
            if not triggered and not self.reload_failed:
                continue
            try:
                await self._reload(apply)
            except ConfigError as error:
                self.reload_failed = True
                if triggered:
                    log.error("Reload failed", problems=error.problems)  # noqa: TRY400 - an expected error

    async def _reload(self, apply: Apply) -> None:
        loaded = load_gateway_config(self.path)
        # Enabling encryption requires a restart. If the reload went ahead, the namespace's new secret would
        # let clients connect, and their values would be stored as plaintext.
        if pending := sorted(loaded.encrypted_namespaces() - self.config.encrypted_namespaces()):
            raise ConfigError(self.path.name, [f"namespaces: restart the gateway to encrypt {pending}"])
        changed = {key for key, value in loaded if value != getattr(self.config, key)}
        applied = changed & RELOADABLE
        if "cluster_hostname" in changed:
            applied.discard("storage_devices")  # Switching between a cluster and fixed cards needs a restart.
        config = self.config.model_copy(update={key: getattr(loaded, key) for key in applied})
        await apply(config)
        self.config = config
        self.reload_failed = False
        if applied & _LOG_SETTINGS:  # Reconfigure only if needed, because that resets the log rate limits.
            self.configure_logging()
        if changed != applied:
            log.warning("Restart required", settings=sorted(changed - applied))
        log.info("Configuration reloaded", settings=sorted(applied))
