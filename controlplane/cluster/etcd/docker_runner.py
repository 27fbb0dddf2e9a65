"""Run etcd in a Docker container.

The container keeps serving if this service is killed, and is replaced when the service restarts. Containers
created by others are never touched. The SDK blocks, so its calls run on one worker thread.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import docker
import requests
from docker.errors import DockerException, ImageNotFound, NotFound

from controlplane.base.logging import ChangeDetector, get_logger
from controlplane.base.threads import ReservedThreadPool
from controlplane.cluster.etcd.binary import check_version
from controlplane.cluster.etcd.runner import (
    LOG_FILE,
    NO_PROXY,
    OUTPUT_FILE,
    STOP_SECONDS,
    EtcdConfig,
    EtcdExit,
    EtcdRunnerError,
    etcd_arguments,
    etcdctl_environment,
    log_size,
    prepare_directories,
    read_exit_reason,
)

CALL_SECONDS = 10
POLL_SECONDS = 0.5
OUTPUT_LINES = 100
CONTAINER = "etcd"
OWNER_LABEL = "akv.owner"
_DOCKER_ERRORS = (DockerException, requests.exceptions.RequestException)

T = TypeVar("T")
log = get_logger("etcd-runner")


class DockerRunner:
    """EtcdRunner for a container.

    Args:
        socket: Socket of the Docker daemon.
        image: etcd image, which must already be on the host.
        owner: Label value that identifies containers created by this service.
    """

    def __init__(self, socket: Path, image: str, owner: str) -> None:
        self._socket = socket
        self._image = image
        self._owner = owner
        self._thread = ReservedThreadPool(1, "docker")
        self._client: docker.APIClient | None = None
        self._version_checked = False
        self._container = ""
        self._log_dir = Path(os.devnull)
        self._log_start = 0
        self._log_dedup = ChangeDetector()

    @property
    def running(self) -> bool:
        return bool(self._container)

    async def start(self, config: EtcdConfig) -> None:
        """Start a new container, replacing one left by a previous run."""
        prepare_directories(config)
        self._log_dir, self._log_start = config.log_dir, log_size(config.log_dir / LOG_FILE)
        self._container = await self._call("start etcd", lambda client: self._start(client, config))
        log.info("etcd started", container=self._container[:12], image=self._image, state=config.state)

    async def wait(self) -> EtcdExit:
        """Poll until the container exits. An unreachable Docker daemon does not count as an exit."""
        while True:
            try:
                etcd_exit = await self._call("inspect etcd", self._poll_exit)
            except EtcdRunnerError as error:
                if self._log_dedup.changed(str(error)):
                    log.warning("cannot inspect etcd container", reason=str(error))
            else:
                self._log_dedup.reset()
                if etcd_exit is not None:
                    self._container = ""
                    return etcd_exit
            await asyncio.sleep(POLL_SECONDS)

    async def stop(self) -> None:
        """Stop and remove the container, including one left by a previous run."""
        await self._call("stop etcd", self._remove)
        self._container = ""

    async def _call(self, action: str, operation: Callable[[docker.APIClient], T]) -> T:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._thread, self._call_blocking, action, operation)

    def _call_blocking(self, action: str, operation: Callable[[docker.APIClient], T]) -> T:
        try:
            if self._client is None:
                self._client = docker.APIClient(
                    f"unix://{self._socket}", timeout=CALL_SECONDS, version="auto"
                )
            return operation(self._client)
        except ImageNotFound as error:
            raise EtcdRunnerError(
                f"image {self._image} is not on this host: `docker pull` it, or copy it with `docker save` "
                "and `docker load`"
            ) from error
        except _DOCKER_ERRORS as error:
            raise EtcdRunnerError(
                f"Docker at {self._socket} cannot {action}: {_error_message(error)}; check the Docker "
                "daemon, or set AWC_ETCD_RUNNER=process"
            ) from error

    def _start(self, client: docker.APIClient, config: EtcdConfig) -> str:
        self._remove(client)
        if not self._version_checked:
            check_version(self._image, self._version(client))
            self._version_checked = True
        created = client.create_container(
            self._image,
            command=etcd_arguments(config),
            entrypoint=["etcd"],
            name=CONTAINER,
            user=f"{os.getuid()}:{os.getgid()}",
            labels={OWNER_LABEL: self._owner},
            # NO_PROXY overrides any HTTP proxy that Docker's client settings, podman or the image sets.
            environment=etcdctl_environment(config) | NO_PROXY,
            host_config=_host_config(client, config),
        )
        client.start(created["Id"])
        return str(created["Id"])

    def _version(self, client: docker.APIClient) -> str:
        created = client.create_container(
            self._image, command=["--version"], entrypoint=["etcd"], labels={OWNER_LABEL: self._owner}
        )
        try:
            client.start(created["Id"])
            client.wait(created["Id"], timeout=CALL_SECONDS)
            return client.logs(created["Id"], tail=OUTPUT_LINES).decode("utf-8", "replace")
        finally:
            client.remove_container(created["Id"], force=True)

    def _poll_exit(self, client: docker.APIClient) -> EtcdExit | None:
        try:
            state = client.inspect_container(self._container)["State"]
        except NotFound:
            return EtcdExit(-9, "its container was removed")
        if state["Running"] or state["Status"] == "created":
            return None
        output = self._log_dir / OUTPUT_FILE
        output.write_bytes(client.logs(self._container, tail=OUTPUT_LINES))
        return EtcdExit(
            _return_code(int(state["ExitCode"])),
            read_exit_reason(self._log_dir / LOG_FILE, self._log_start, output),
        )

    def _remove(self, client: docker.APIClient) -> None:
        try:
            container = client.inspect_container(CONTAINER)
        except NotFound:
            return
        if (container["Config"].get("Labels") or {}).get(OWNER_LABEL) != self._owner:
            raise EtcdRunnerError(
                f"container {CONTAINER} was not created by this service: remove it with `docker rm -f "
                f"{CONTAINER}`"
            )
        client.stop(container["Id"], timeout=int(STOP_SECONDS))
        client.remove_container(container["Id"], force=True)


def _host_config(client: docker.APIClient, config: EtcdConfig) -> dict[str, Any]:
    """Use host networking, bind mounts at the same paths, no capabilities and a bounded log."""
    binds = [f"{path}:{path}:rw" for path in (config.data_dir, config.log_dir)]
    binds += [f"{path}:{path}:ro" for path in config.readonly_dirs]
    return client.create_host_config(
        network_mode="host",
        binds=binds,
        cap_drop=["ALL"],
        security_opt=["no-new-privileges"],
        restart_policy={"Name": "no"},
        log_config=docker.types.LogConfig(type="json-file", config={"max-size": "10m", "max-file": "2"}),
    )


def _return_code(status: int) -> int:
    """Convert Docker's 128 + signal exit status to subprocess's negative return code."""
    return 128 - status if status > 128 else status


def _error_message(error: Exception) -> str:
    """Describe a Docker error without the SDK's object addresses, which would defeat log deduplication."""
    explanation = getattr(error, "explanation", None)
    return str(explanation) if explanation else type(error).__name__
